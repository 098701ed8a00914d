package proxy_test

import (
	"bytes"
	"encoding/binary"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"
)

// envoyAuthCheck sends an ext_authz check for the described request, using Envoy's own message types. Each
// header has the form "name: value".
func (mesh *testMesh) envoyAuthCheck(method, host, path string, raw bool, headers ...string) *authv3.CheckResponse {
	mesh.t.Helper()
	asked := &authv3.AttributeContext_HttpRequest{
		Id: "7", Method: method, Path: path, Host: host, Scheme: "https", Protocol: "HTTP/2", Size: -1,
	}
	headers = append(headers, ":authority: "+host, ":method: "+method, ":path: "+path, ":scheme: https",
		"x-request-id: of-envoy", "x-envoy-internal: true")
	if raw {
		asked.HeaderMap = &corev3.HeaderMap{}
	} else {
		asked.Headers = map[string]string{}
	}

	for _, line := range headers {
		at := strings.Index(line, ": ")
		name, value := line[:at], line[at+2:]
		switch {
		case raw:
			asked.HeaderMap.Headers = append(asked.HeaderMap.Headers, &corev3.HeaderValue{Key: name, RawValue: []byte(value)})
		case asked.Headers[name] != "":
			asked.Headers[name] += "," + value
		default:
			asked.Headers[name] = value
		}
	}

	peer := &authv3.AttributeContext_Peer{Address: &corev3.Address{Address: &corev3.Address_SocketAddress{
		SocketAddress: &corev3.SocketAddress{Address: "203.0.113.9", PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: 5}},
	}}}
	return mesh.check(&authv3.CheckRequest{Attributes: &authv3.AttributeContext{
		Source: peer, Request: &authv3.AttributeContext_Request{Http: asked},
	}})
}

func (mesh *testMesh) check(request *authv3.CheckRequest) *authv3.CheckResponse {
	mesh.t.Helper()
	tls := mesh.server.Client().Transport.(*http.Transport).TLSClientConfig
	conn, err := grpc.NewClient(mesh.server.Listener.Addr().String(), grpc.WithTransportCredentials(credentials.NewTLS(tls)))
	if err != nil {
		mesh.t.Fatal(err)
	}
	defer conn.Close()
	answer, err := authv3.NewAuthorizationClient(conn).Check(mesh.t.Context(), request, grpc.WaitForReady(true))
	if err != nil {
		mesh.t.Fatal(err)
	}
	return answer
}

// envoyStatus returns the status that Envoy would send to the user, or 200 if it would forward the request.
func envoyStatus(answer *authv3.CheckResponse) int {
	if answer.GetStatus().GetCode() == 0 && answer.GetOkResponse() != nil {
		return http.StatusOK
	}
	return int(answer.GetDeniedResponse().GetStatus().GetCode())
}

// headersFromOptions converts Envoy's header options to a Header, and checks that the append flag of each
// equals add. Envoy replaces a header if append is false.
func headersFromOptions(t *testing.T, options []*corev3.HeaderValueOption, add bool) http.Header {
	t.Helper()
	h := http.Header{}
	for _, o := range options {
		if o.GetAppend() == nil || o.GetAppend().GetValue() != add { //nolint:staticcheck // versions of Envoy differ on its successor
			t.Errorf("header %s has append = %v, want %t", o.GetHeader().GetKey(), o.GetAppend(), add) //nolint:staticcheck // see above
		}
		h.Add(o.GetHeader().GetKey(), o.GetHeader().GetValue())
	}
	return h
}

func TestEnvoyExtAuthzAllowsOrDeniesRequest(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8", http2: true})
	cookie := "cookie: a=1; __Host-iapmesh_session=" + mesh.ana().Value

	for name, tc := range map[string]struct {
		method, host, path string
		headers            []string
		want               int
	}{
		"a user with access":      {"GET", "billing.example.com", "/a?b=1", []string{cookie}, 200},
		"with a port":             {"GET", "billing.example.com:8443", "/", []string{cookie}, 200},
		"nobody, by a link":       {"GET", "billing.example.com", "/", []string{"accept: text/html"}, 302},
		"nobody, by a script":     {"POST", "billing.example.com", "/", nil, 401},
		"another path":            {"GET", "wiki.example.com", "/private/x", []string{cookie}, 403},
		"the method counts":       {"POST", "wiki.example.com", "/pages/x", []string{cookie}, 403},
		"an encoded slash":        {"GET", "wiki.example.com", "/public%2Fx", []string{cookie}, 400},
		"an empty segment":        {"GET", "wiki.example.com", "//public/x", []string{cookie}, 400},
		"another Host header":     {"GET", "open.example.com", "/", []string{"host: billing.example.com"}, 400},
		"headers of other forms":  {"GET", "wiki.example.com", "/private/x", []string{cookie, "x-original-url: https://open.example.com/", "x-forwarded-uri: /public/x", "x-forwarded-host: open.example.com"}, 403},
		"HTTP/2 behind it":        {"GET", "open.example.com", "/", []string{"http2-settings: AAMAAABk"}, 400},
		"a host that is unknown":  {"GET", "nothing.example.com", "/", []string{cookie}, 404},
		"no host":                 {"GET", "", "/", []string{cookie}, 400},
		"a tunnel":                {"CONNECT", "open.example.com", "/", nil, 405},
		"the mesh's own path":     {"GET", "billing.example.com", "/.iapmesh/user", []string{cookie}, 404},
		"a WebSocket from afar":   {"GET", "billing.example.com", "/", []string{cookie, "upgrade: websocket", "origin: https://evil.example"}, 403},
		"a value that is no text": {"GET", "open.example.com", "/", []string{"x-name: J\xf6rg"}, 200},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, raw := range []bool{true, false} {
				if !raw && strings.Contains(strings.Join(tc.headers, ""), "\xf6") {
					continue // without raw headers, Envoy replaces invalid UTF-8
				}
				answer := mesh.envoyAuthCheck(tc.method, tc.host, tc.path, raw, tc.headers...)
				if got := envoyStatus(answer); got != tc.want {
					t.Errorf("with raw headers = %t: status = %d, want %d: %v", raw, got, tc.want, answer)
				}
				h := headersFromOptions(t, answer.GetDeniedResponse().GetHeaders(), false)
				if to := h.Get("Location"); (to != "") != (tc.want == http.StatusFound) {
					t.Errorf("with raw headers = %t: Location = %q, want one only for status 302", raw, to)
				}
			}
		})
	}
}

func TestEnvoyExtAuthzReturnsHeadersForApplication(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{ingresses: "127.0.0.0/8", http2: true})
	cookies, _ := mesh.renewable(40*time.Minute, nil, "okta/finance")

	answer := mesh.envoyAuthCheck("GET", "billing.example.com", "/invoices?id=7", true,
		"cookie: a=1", "cookie: "+cookies[0].Name+"="+cookies[0].Value+"; "+cookies[1].Name+"="+cookies[1].Value+"; b=J\xf6rg",
		"x-forwarded-for: 10.1.1.1", "x-iapmesh-jwt-assertion: forged", "x_forwarded_user: eva", "x-forwarded-user: eva",
		"proxy-authorization: Basic YTpi", "authorization: Basic YTpi", "x-mine: kept", "upgrade: h2c")

	h := headersFromOptions(t, answer.GetOkResponse().GetHeaders(), false)
	for name, want := range map[string]string{"Cookie": "a=1; b=J!rg", "X-Forwarded-For": "10.1.1.1, 203.0.113.9",
		"X-Forwarded-User": "00u1", "Authorization": "Basic YTpi", "X-Mine": ""} {
		if got := h.Get(name); got != want {
			t.Errorf("header %s for the application = %q, want %q", name, got, want)
		}
	}

	if token := h["X-Iapmesh-Jwt-Assertion"]; len(token) != 1 || strings.Count(token[0], ".") != 2 {
		t.Errorf("assertion header = %q, want exactly one JWT", token)
	}

	removed := answer.GetOkResponse().GetHeadersToRemove()
	for _, name := range []string{"x_forwarded_user", "proxy-authorization", "x-envoy-internal", "upgrade"} {
		if !slices.Contains(removed, name) {
			t.Errorf("want %s among the headers to remove, got %q", name, removed)
		}
	}

	toUser := headersFromOptions(t, answer.GetOkResponse().GetResponseHeadersToAdd(), true)
	if got := toUser["Set-Cookie"]; len(got) != 1 || len(toUser) != 1 {
		t.Errorf("response headers for the user = %q, want only one Set-Cookie", toUser)
	}

	r := mesh.awaitRecords("decision", 1)[0]
	if r.Host != "billing.example.com" || r.Path != "/invoices" || r.Method != "GET" || r.SourceIP != "203.0.113.9" ||
		r.Destination != "127.0.0.1" || r.RequestID == "of-envoy" || r.RequestID != h.Get("X-Request-Id") {
		t.Errorf("decision record = %+v, want the described request, with the mesh's own request ID", r)
	}
}

func TestEnvoyExtAuthzRejectsMalformedMessages(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{ingresses: "127.0.0.0/8", http2: true})
	frame := func(compressed byte, size int, message string) string {
		return string(binary.BigEndian.AppendUint32([]byte{compressed}, uint32(size))) + message
	}

	for name, body := range map[string]string{
		"nothing": "", "too large": frame(0, 1<<30, "x"), "cut": frame(0, 9, "x"), "compressed": frame(1, 1, "x"),
		"no message": frame(0, 3, "xyz"), "an empty one": frame(0, 0, ""),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := mesh.request(http.MethodPost, "node-1.internal", "/envoy.service.auth.v3.Authorization/Check", mesh.ana())
			r.Body = io.NopCloser(strings.NewReader(body))
			res := mesh.do(r)

			var answer authv3.CheckResponse
			if len(res.body) < 5 {
				t.Fatalf("response = %d %q, want a gRPC message", res.StatusCode, res.body)
			}
			if err := proto.Unmarshal([]byte(res.body[5:]), &answer); err != nil || envoyStatus(&answer) != 400 {
				t.Errorf("check response = %v (decode error %v), want a denial with status 400", &answer, err)
			}
		})
	}
}

// An ext_authz check from any address but an ingress's is treated as an ordinary request. So is a check
// from an ingress if it could be a user's request that the ingress forwarded.
func TestEnvoyExtAuthzIsAnsweredOnlyForChecksSentByIngress(t *testing.T) {
	t.Parallel()
	for name, o := range map[string]options{
		"another address": {ingresses: "10.0.0.0/8", trusted: "127.0.0.0/8", http2: true},
		"HTTP/1":          {ingresses: "127.0.0.0/8"},
		"a mesh's host":   {ingresses: "127.0.0.0/8", http2: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const path = "/envoy.service.auth.v3.Authorization/Check"
			if saw := newTestMesh(t, o).get("open.example.com", path, nil).echo(t); saw.Path != path {
				t.Errorf("the application saw %+v, want the check proxied as an ordinary request", saw)
			}
		})
	}
}

// FuzzEnvoy sends arbitrary bytes as an ext_authz check for a user without a session. Only checks for the
// public host may be allowed.
func FuzzEnvoy(f *testing.F) {
	mesh := newTestMesh(f, options{ingresses: "192.0.2.0/24", plain: true})
	for _, host := range []string{"open.example.com", "billing.example.com"} {
		message, err := proto.Marshal(&authv3.CheckRequest{Attributes: &authv3.AttributeContext{
			Request: &authv3.AttributeContext_Request{Http: &authv3.AttributeContext_HttpRequest{
				Method: "GET", Path: "/", Host: host, Scheme: "https", Headers: map[string]string{"x-forwarded-for": "203.0.113.9"},
			}},
		}})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(message)
	}

	f.Fuzz(func(t *testing.T, message []byte) {
		body := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/envoy.service.auth.v3.Authorization/Check", bytes.NewReader(body))
		r.ProtoMajor, r.Host = 2, "iapmesh"
		w := httptest.NewRecorder()
		mesh.proxy.ServeHTTP(w, r)

		var answer authv3.CheckResponse
		if err := proto.Unmarshal(w.Body.Bytes()[5:], &answer); err != nil {
			t.Fatal(err)
		}
		if envoyStatus(&answer) == http.StatusOK && !bytes.Contains(bytes.ToLower(message), []byte("open.example.com")) {
			t.Errorf("a check that does not name the public host was allowed: %v", &answer)
		}
	})
}
