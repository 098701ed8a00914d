package proxy_test

import (
	"bufio"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

// upgradingCluster is a fake cluster that accepts an upgrade to any protocol and then echoes. It reports
// that the pod "gone" does not exist.
func upgradingCluster(w http.ResponseWriter, r *http.Request) {
	to := r.Header.Get("Upgrade")
	switch {
	case strings.Contains(r.URL.Path, "/gone/"):
		http.Error(w, "no such pod", http.StatusBadRequest)
		return
	case to == "":
		http.Error(w, "Upgrade request required", http.StatusBadRequest)
		return
	case r.URL.Query().Has("h2c"):
		to = "h2c"
	}

	c, rw, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer c.Close()
	_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: "+to+"\r\n\r\n")
	_, _ = io.Copy(c, rw)
}

// upgrade requests an upgrade to protocol. Like client-go, it uses POST for anything but WebSocket.
func (mesh clusterMesh) upgrade(protocol, target, group string, header ...string) *http.Response {
	mesh.t.Helper()
	r := mesh.kubectl(target, group)
	if protocol != "websocket" {
		r.Method = http.MethodPost
	}
	header = append(header, "Connection", "Upgrade", "Upgrade", protocol)
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}

	res, err := mesh.server.Client().Transport.RoundTrip(r)
	if err != nil {
		mesh.t.Fatal(err)
	}
	mesh.t.Cleanup(func() { res.Body.Close() })
	return res
}

func TestKubernetesUpgradesAreAllowedByPathAndAccess(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{app: http.HandlerFunc(upgradingCluster)})
	const spdy, socket, writer, reader = "SPDY/3.1", "websocket", "okta/sre", "okta/eng"
	const passes, stripped, refused = http.StatusSwitchingProtocols, http.StatusBadRequest, http.StatusForbidden
	for _, tc := range []struct {
		protocol, target, group string
		want                    int
	}{
		{spdy, podsPath + "/web/portforward", writer, passes},
		{spdy, podsPath + "/web/exec?command=id", writer, passes},
		{spdy, podsPath + "/web/attach", writer, passes},
		{spdy, podsPath + "/web/portforward", reader, refused},
		{spdy, podsPath + "/web/portforward?h2c", writer, http.StatusBadGateway},
		{spdy, podsPath + "/web/proxy", writer, stripped},
		{spdy, podsPath + "/web/proxy/exec", writer, stripped},
		{spdy, podsPath + "/web/exec/more", writer, stripped},
		{spdy, podsPath + "/web//exec", writer, stripped},
		{spdy, podsPath + "?watch=1", writer, stripped},
		{spdy, "/api/v1/namespaces/shop/services/web/exec", writer, stripped},
		{spdy, "/apis/vm.example.com/v1/namespaces/shop/pods/web/exec", writer, stripped},
		{"h2c", podsPath + "/web/exec", writer, stripped},
		{spdy + ", h2c", podsPath + "/web/exec", writer, stripped},

		{socket, podsPath + "?watch=1", reader, passes},
		{socket, "/api/v1/namespaces?watch=true", reader, passes},
		{socket, "/apis/apps/v1/deployments?watch=1", reader, passes},
		{socket, "/api/v1/watch/namespaces/shop/pods/web", reader, passes},
		{socket, podsPath, reader, refused},
		{socket, podsPath + "?watch=false&watch=1", reader, refused},
		{socket, podsPath + "/web?watch=1", reader, refused},
		{socket, podsPath + "/web/exec?watch=1", reader, refused},
		{socket, podsPath + "/web/log?watch=1", reader, refused},
		{socket, "/api/v1/namespaces/shop/finalize?watch=1", reader, refused},
		{socket, "/api/v1/watch/namespaces/shop/pods/web/exec", reader, refused},
		{socket, "/api/v1/proxy?watch=1", reader, refused},
		{socket, "/apis/vm.example.com/v1/machines/a/console?watch=1", reader, refused},
		{socket, "/logs?watch=1", reader, refused},
	} {
		if res := mesh.upgrade(tc.protocol, tc.target, tc.group); res.StatusCode != tc.want {
			t.Errorf("upgrade %+v: status = %d, want %v", tc, res.StatusCode, tc.want)
		}
	}
}

func TestKubernetesSPDYStreamEndsWhenAccessIsRemoved(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{app: http.HandlerFunc(upgradingCluster)})
	c, ok := mesh.upgrade("SPDY/3.1", podsPath+"/web/exec?command=id", "okta/sre").Body.(io.ReadWriter)
	if !ok {
		t.Fatal("the response body is not writable, want an upgraded connection")
	}

	const sent = "\x82\x01\n" // looks like a complete WebSocket frame, after which a WebSocket would get a Close frame
	_, _ = io.WriteString(c, sent)
	from := bufio.NewReader(c)
	if got, err := from.ReadString('\n'); got != sent {
		t.Fatalf("echo = %q (error %v), want the bytes that were sent", got, err)
	}

	for _, r := range mesh.awaitRecords(audit.KindDecision, 2) {
		if r.Detail["command"] != "id" {
			t.Errorf("decision record = %+v, want the command \"id\"", r)
		}
	}

	mesh.apply(settingsYAML + strings.Replace(clusterYAML, "okta/sre", "okta/others", 1))
	if rest, _ := io.ReadAll(from); len(rest) > 0 {
		t.Errorf("the proxy wrote %q into the SPDY stream, want it closed without further data", rest)
	}
}

func TestKubernetesRefusesSPDYExecOnRecordingRoute(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{app: http.HandlerFunc(upgradingCluster), routes: "audit: {content: true}\n"})
	for target, want := range map[string]string{
		"/web/exec": "iapmesh: This route records", "/web/attach": "iapmesh: This route records",
		"/gone/exec": "no such pod",
	} {
		res := mesh.upgrade("SPDY/3.1", podsPath+target, "okta/sre")
		if res.StatusCode != http.StatusBadRequest {
			t.Fatalf("SPDY upgrade of %s: status = %d, want 400", target, res.StatusCode)
		}
		if body, _ := io.ReadAll(res.Body); !strings.Contains(string(body), want) {
			t.Errorf("SPDY upgrade of %s: body = %s, want it to contain %q", target, body, want)
		}
	}

	if res := mesh.upgrade("SPDY/3.1", podsPath+"/web/portforward", "okta/sre"); res.StatusCode != 101 {
		t.Errorf("SPDY upgrade of portforward: status = %d, want 101", res.StatusCode)
	}
}

func TestKubernetesAllowsCrossOriginWebSocketsByDefault(t *testing.T) {
	t.Parallel()
	for setting, want := range map[string]int{
		"": http.StatusSwitchingProtocols, "cross_origin: refuse_websockets\n": http.StatusForbidden,
	} {
		mesh := newClusterMesh(t, options{app: http.HandlerFunc(upgradingCluster), routes: setting})
		res := mesh.upgrade("websocket", podsPath+"?watch=1", "okta/eng", "Origin", "http://localhost:4466")
		if res.StatusCode != want {
			t.Errorf("cross-origin WebSocket with the setting %q: status = %d, want %v", setting, res.StatusCode, want)
		}
	}
}
