package proxy_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"runtime"
	"strings"
	"testing"

	"github.com/coder/websocket"
	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
)

const (
	clusterHost = "k8s.example.com"
	podsPath    = "/api/v1/namespaces/shop/pods"
	clusterYAML = `---
kind: Route
name: prod
hosts: [k8s.example.com]
upstreams: [{url: http://APP, region: us-east}]
kubernetes: {}
secret_headers: {Authorization: prod-token}
identity_providers: [okta]
allow: [{groups: [okta/sre]}, {groups: [okta/eng], methods: read}, {anyone: true, paths: [=/version]}]
`
)

// clusterMesh is a mesh with a Kubernetes cluster that only the proxy in another region can reach.
type clusterMesh struct{ *farMesh }

func newClusterMesh(t testing.TB, o options) clusterMesh {
	t.Helper()
	o.routes = clusterYAML + o.routes
	mesh := clusterMesh{newFarMesh(t, o, "us")}
	mesh.storeSecret("prod-token", "Bearer of-the-mesh")
	return mesh
}

// kubectl returns a request from a user in the given groups, with the token that the kubectl credential
// plugin would send.
func (mesh clusterMesh) kubectl(target string, groups ...string) *http.Request {
	cookie, id := mesh.signInAs(groups...)
	r := mesh.request(http.MethodGet, clusterHost, target, nil)
	r.Header.Set("Authorization", "Bearer "+cookie.Value+"~"+id+".renewal-secret")
	return r
}

func (mesh clusterMesh) exec(query string, protocols ...string) (*websocket.Conn, *http.Response, error) {
	c, res, err := websocket.Dial(mesh.t.Context(), mesh.server.URL+podsPath+"/web/exec?"+query,
		&websocket.DialOptions{Host: clusterHost, HTTPHeader: mesh.kubectl("/", "okta/sre").Header,
			Subprotocols: protocols, CompressionMode: websocket.CompressionContextTakeover})
	if err == nil {
		mesh.t.Cleanup(func() { c.CloseNow() })
	}
	return c, res, err
}

func TestKubernetesRequestImpersonatesUser(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		_ = json.NewEncoder(w).Encode([]http.Header{r.Header, r.Trailer})
	}), routes: "assertion: {groups: all}\n"})
	r := mesh.kubectl(podsPath, "okta/a,b", "okta/admins ", "okta/sre")
	r.Method, r.Body, r.ContentLength = http.MethodPost, io.NopCloser(strings.NewReader("a")), -1
	r.Trailer = http.Header{"Impersonate-Group": {"system:masters"}}

	res := mesh.do(r)
	var got []http.Header
	if err := json.Unmarshal([]byte(res.body), &got); err != nil {
		t.Fatalf("cannot decode the response %s: %v", res.body, err)
	}

	for name, want := range (http.Header{
		"Authorization": {"Bearer of-the-mesh"}, "X-Iapmesh-Jwt-Assertion": nil,
		"Impersonate-User": {"iapmesh:okta/00u1"}, "Impersonate-Group": {"iapmesh:okta/a,b", "iapmesh:okta/sre"},
		"Impersonate-Extra-Email":      {"ana@example.com"},
		"Impersonate-Extra-Request-Id": {res.Header.Get("X-Request-Id")},
	}) {
		if diff := cmp.Diff(want, got[0][name]); diff != "" {
			t.Errorf("header %s at the cluster (-want +got):\n%s", name, diff)
		}
	}
	if strings.Contains(res.body, "renewal-secret") || strings.Contains(res.body, "system:masters") {
		t.Errorf("the cluster received %s, want neither the renewal secret nor the client's Impersonate-Group trailer",
			res.body)
	}

	mesh.apply(settingsYAML + clusterYAML)
	if body := mesh.do(mesh.kubectl(podsPath, "okta/eng", "okta/staff")).body; !strings.Contains(body,
		`"Impersonate-Group":["iapmesh:okta/eng"]`) {
		t.Errorf("the cluster received %s, want Impersonate-Group to list only the groups that policies name", body)
	}
}

func TestKubernetesRefusalsAreStatusObjects(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{ingresses: "127.0.0.0/8",
		app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			t.Errorf("the cluster received a request for %s, want it refused by the proxy",
				r.URL)
		})})

	with := func(r *http.Request, header ...string) *http.Request {
		for i := 0; i < len(header); i += 2 {
			r.Header[header[i]] = []string{header[i+1]}
		}
		return r
	}

	sre, _ := mesh.signInAs("okta/sre")
	refused := func(name string, r *http.Request, status int, why string) {
		t.Helper()
		res := mesh.do(r)
		var s struct {
			Kind, Message string
			Code          int
		}
		if err := json.Unmarshal([]byte(res.body), &s); err != nil || s.Kind != "Status" || s.Code != status ||
			res.StatusCode != status || !strings.Contains(s.Message, why) ||
			!strings.HasSuffix(s.Message, ". Request "+res.Header.Get("X-Request-Id")) {
			t.Errorf("%s: response = %d %s, want a Status object with code %v, a message with %q, and the request ID",
				name, res.StatusCode, res.body, status, why)
		}
	}

	refused("no session, though a rule allows anyone", mesh.request(http.MethodGet, clusterHost, "/version", nil),
		http.StatusUnauthorized, "iapmesh kubeconfig "+clusterHost)
	refused("a browser", with(mesh.request(http.MethodGet, clusterHost, podsPath, sre), "Accept", "text/html"),
		http.StatusUnauthorized, "Sign in")
	for _, name := range clientImpersonation {
		refused(name, with(mesh.kubectl(podsPath, "okta/sre"), name, "system:masters"), http.StatusForbidden, "--as")
	}
	refused("a reader's exec", mesh.kubectl(podsPath+"/web/ex%65c?command=id", "okta/eng"), http.StatusForbidden,
		"You do not have access")
	for _, method := range []string{http.MethodGet, http.MethodOptions} {
		r := mesh.kubectl("/apis/vm.example.com/v1/machines/a/console", "okta/eng")
		r.Method = method
		refused("a reader's WebSocket by "+method, with(r, "Connection", "Upgrade", "Upgrade", "websocket"),
			http.StatusForbidden, "You do not have access")
	}
	refused("a command that the record would cut",
		mesh.kubectl(podsPath+"/web/exec?command="+strings.Repeat("%01", 10_000), "okta/sre"), http.StatusBadRequest,
		"standard input")
	refused("a query with two readings", mesh.kubectl(podsPath+"/web/exec?command=a;command=b", "okta/sre"),
		http.StatusBadRequest, "query")

	header := map[string]string{"Authorization": "Bearer " + sre.Value}
	if res := mesh.forwardAuth(byURL("GET", clusterHost, podsPath), nil, header); res.code() != "not_found" {
		t.Errorf("forward auth for a Kubernetes route = %d %s, want the code \"not_found\"", res.StatusCode, res.code())
	}
}

// A request that began while the route was an ordinary one was forwarded with the route's own credential,
// so it must end when the route becomes a Kubernetes route.
func TestSwitchToKubernetesRouteEndsOpenRequests(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	c := mesh.webSocket(mesh.ana())

	mesh.apply(settingsYAML + strings.Replace(clusterYAML, "name: prod\nhosts: [k8s.", "name: billing\nhosts: [billing.", 1) +
		"---\n{kind: Policy, name: all, cedar: '@id(\"all\") permit (principal, action, resource);'}")

	for {
		if _, _, err := c.Read(t.Context()); err != nil {
			if websocket.CloseStatus(err) != websocket.StatusPolicyViolation {
				t.Errorf("the WebSocket ended with %v, want the close status PolicyViolation", err)
			}
			return
		}
	}
}

// clusterPrinting returns a fake cluster in which every exec command prints the given messages.
func clusterPrinting(messages ...string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c, err := websocket.Accept(w, r, &websocket.AcceptOptions{CompressionMode: websocket.CompressionContextTakeover,
			Subprotocols: []string{"base64.channel.k8s.io", "v5.channel.k8s.io"}})
		if err != nil {
			return
		}
		for _, m := range messages {
			_ = c.Write(r.Context(), websocket.MessageBinary, []byte(m))
		}
		_ = c.Close(websocket.StatusNormalClosure, "")
	})
}

func TestKubernetesExecRecordsCommand(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{app: clusterPrinting()})
	query := url.Values{"command": {"sh", "-c", "rm \"a b\"\n", "", "\xff"}, "container": {"shop"}}
	if _, _, err := mesh.exec(query.Encode(), "v5.channel.k8s.io"); err != nil {
		t.Fatal(err)
	}

	for _, r := range mesh.awaitRecords(audit.KindDecision, 2) {
		if r.Method != http.MethodPost || r.Detail["command"] != `sh -c "rm \"a b\"\n" "" "\xff"` ||
			r.Detail["container"] != "shop" {
			t.Errorf("decision record = %+v, want method POST, the quoted command and the container shop", r)
		}
	}
}

func TestKubernetesExecOutputIsRecorded(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{routes: "audit: {content: true}\n",
		app: clusterPrinting("\x01", "\x01out ", "\x03{}", "\x02error")})

	if _, res, _ := mesh.exec("command=id", "base64.channel.k8s.io"); res == nil ||
		res.StatusCode != http.StatusBadRequest {
		t.Errorf("exec with a subprotocol that cannot be recorded: response = %v, want 400", res)
	}

	c, _, err := mesh.exec("command=id", "base64.channel.k8s.io", "v5.channel.k8s.io")
	for i := 0; i < 4 && err == nil; i++ {
		_, _, err = c.Read(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}

	output := ""
	for _, r := range mesh.awaitRecords(audit.KindOutcome, 1) { // no wait is needed, because output is recorded before the client receives it
		if r.Content != nil {
			output += string(r.Content.Data)
		}
	}
	if output != "out error" { // only the node that connects to the cluster records it
		t.Errorf("recorded output = %q, want \"out error\"", output)
	}
}

// BenchmarkKubernetesList sends lists of 6 KiB pods through two nodes. held-KiB is the additional memory
// that the nodes, client and cluster use together once the cluster has written the last pod. The budget is
// constant memory, whatever the length of the list. Run it with -benchtime 1x.
func BenchmarkKubernetesList(b *testing.B) {
	pod := fmt.Appendf(nil, `{"kind":"Pod","metadata":{"name":"%s"}},`, bytes.Repeat([]byte("a"), 6<<10))
	for _, pods := range []int{50, 500, 5000} {
		b.Run(fmt.Sprint(pods, "-pods"), func(b *testing.B) {
			peak := make(chan uint64, 1)
			mesh := newClusterMesh(b, options{plain: true, app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				for range pods {
					_, _ = w.Write(pod)
				}
				if r.URL.RawQuery != "" { // a node that buffered the list would hold all of it now
					peak <- liveHeap()
				}
			})})

			list := func(r *http.Request) {
				res, err := mesh.server.Client().Transport.RoundTrip(r)
				if err != nil {
					b.Fatal(err)
				}
				defer res.Body.Close()
				if n, err := io.Copy(io.Discard, res.Body); err != nil || n != int64(pods*len(pod)) {
					b.Fatalf("list response: status %d with %d bytes (read error %v), want the whole list", res.StatusCode, n, err)
				}
			}

			r := mesh.kubectl(podsPath, "okta/eng")
			list(r)
			b.ReportAllocs()
			b.SetBytes(int64(pods * len(pod)))
			for b.Loop() {
				list(r)
			}

			before := liveHeap()
			list(mesh.kubectl(podsPath+"?measure", "okta/eng"))
			b.ReportMetric(float64(max(<-peak, before)-before)/1024, "held-KiB")
		})
	}
}

func liveHeap() uint64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}
