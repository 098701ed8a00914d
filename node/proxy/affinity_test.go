package proxy_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// Applications such as socket.io keep a client's state in one instance, so that instance must get all of
// the client's requests. This includes its WebSocket, and requests that enter the mesh at another node.
func TestAffinityCookiePinsClientToOneUpstream(t *testing.T) {
	t.Parallel()
	var urls []string
	instances := map[string]*httptest.Server{}
	for _, name := range []string{"a", "b", "c"} {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("X-Instance", name)
			w.Header().Add("Set-Cookie", session.CookiePrefix+"upstream_1=evil")
			if r.URL.Path == "/public" {
				w.Header().Set("Cache-Control", "public, max-age=60")
			}
			if r.Header.Get("Upgrade") != "" {
				if c, err := websocket.Accept(w, r, nil); err == nil {
					c.CloseNow()
				}
				return
			}
			fmt.Fprint(w, r.Header["Cookie"])
		}))
		defer s.Close()
		instances[name], urls = s, append(urls, fmt.Sprintf("{url: %q}", s.URL))
	}

	route := fmt.Sprintf("---\nkind: Route\nname: chat\nhosts: [HOST]\nallow: [{anyone: true}]\nupstreams: [%s]\n",
		strings.Join(urls, ", "))
	mesh := newTestMesh(t, options{routes: strings.Replace(route, "HOST", "chat.example.com", 1) + "affinity: true\n" +
		strings.NewReplacer("HOST", "plain.example.com", "chat", "plain").Replace(route)})
	other, err := proxy.New(mesh.cfg)
	if err != nil {
		t.Fatal(err)
	}
	otherNode := httptest.NewServer(other)
	defer otherNode.Close()

	first := mesh.get("chat.example.com", "/", nil)
	cookies := first.Cookies()
	if len(cookies) != 1 || !cookies[0].HttpOnly || !cookies[0].Secure || cookies[0].Path != "/" ||
		cookies[0].SameSite != http.SameSiteLaxMode || !strings.HasPrefix(cookies[0].Name, session.CookiePrefix) {
		t.Fatalf("Set-Cookie = %v, want one affinity cookie that is HttpOnly, Secure, SameSite=Lax and for path /",
			first.Header["Set-Cookie"])
	}

	instance := first.Header.Get("X-Instance")
	for i := range 30 {
		r := mesh.request(http.MethodGet, "chat.example.com", "/", cookies[0])
		if i%2 == 1 {
			r.URL.Host = strings.TrimPrefix(otherNode.URL, "http://")
		}
		if i%3 == 1 {
			r.Header["Connection"], r.Header["Upgrade"] = []string{"Upgrade"}, []string{"websocket"}
			r.Header["Sec-Websocket-Version"], r.Header["Sec-Websocket-Key"] = []string{"13"}, []string{"AAAAAAAAAAAAAAAAAAAAAA=="}
		}
		res := mesh.do(r)
		if res.Header.Get("X-Instance") != instance || len(res.Cookies()) != 0 || strings.Contains(res.body, "iapmesh") {
			t.Fatalf("request %d went to instance %s, want %s; Set-Cookie = %v, want none; the application got the cookies %s, want none of the mesh's",
				i, res.Header.Get("X-Instance"), instance, res.Header["Set-Cookie"], res.body)
		}
	}

	for name, tc := range map[string]struct {
		host, path, value string
		want              int // expected number of Set-Cookie headers
	}{
		"a route without affinity":    {"plain.example.com", "/", "", 0},
		"a shared cache may keep it":  {"chat.example.com", "/public", "", 0},
		"a cookie of nobody":          {"chat.example.com", "/", "evil", 1},
		"a cookie that was changed":   {"chat.example.com", "/", cookies[0].Value[:20] + "A" + cookies[0].Value[21:] + "A", 1},
		"a cookie that is no base 64": {"chat.example.com", "/", "!", 1},
	} {
		c := *cookies[0]
		c.Value = tc.value
		if got := mesh.get(tc.host, tc.path, &c); got.StatusCode != http.StatusOK || len(got.Cookies()) != tc.want {
			t.Errorf("%s: got status %d with Set-Cookie %v, want 200 and %v cookies",
				name, got.StatusCode, got.Header["Set-Cookie"], tc.want)
		}
	}

	// When its instance stops, the client is moved to another instance and stays there.
	instances[instance].Close()
	moved := mesh.get("chat.example.com", "/", cookies[0])
	next := moved.Header.Get("X-Instance")
	if next == "" || next == instance || len(moved.Cookies()) != 1 {
		t.Fatalf("after the instance stopped: got status %d from instance %q with Set-Cookie %v, want another instance and one new cookie",
			moved.StatusCode, next, moved.Header["Set-Cookie"])
	}

	for range 10 {
		if got := mesh.get("chat.example.com", "/", moved.Cookies()[0]).Header.Get("X-Instance"); got != next {
			t.Fatalf("request with the new cookie went to instance %s, want %s", got, next)
		}
	}
}
