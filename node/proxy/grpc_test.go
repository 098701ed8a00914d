package proxy_test

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/interop"
	"google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"
)

// serveGRPC starts the server of grpc-go's interoperability tests, and returns its address.
func serveGRPC(t *testing.T, o ...grpc.ServerOption) string {
	t.Helper()
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(o...)
	grpc_testing.RegisterTestServiceServer(s, interop.NewTestServer())
	go s.Serve(l)
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

// dialGRPC returns a gRPC client that connects to address with the authority grpc.example.com.
func dialGRPC(t *testing.T, address string) *grpc.ClientConn {
	t.Helper()
	c, err := grpc.NewClient("passthrough:///"+address, grpc.WithAuthority("grpc.example.com"),
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// runGRPCInteropTests runs grpc-go's interoperability tests. A failing one logs the reason and exits the
// process.
func runGRPCInteropTests(t *testing.T, c *grpc.ClientConn) {
	t.Helper()
	for name, test := range map[string]func(context.Context, grpc_testing.TestServiceClient, ...grpc.CallOption){
		"empty_unary": interop.DoEmptyUnaryCall, "large_unary": interop.DoLargeUnaryCall,
		"client_streaming": interop.DoClientStreaming, "server_streaming": interop.DoServerStreaming,
		"ping_pong": interop.DoPingPong, "empty_stream": interop.DoEmptyStream,
		"timeout_on_sleeping_server":  interop.DoTimeoutOnSleepingServer,
		"cancel_after_begin":          interop.DoCancelAfterBegin,
		"cancel_after_first_response": interop.DoCancelAfterFirstResponse,
		"custom_metadata":             interop.DoCustomMetadata,
		"status_code_and_message":     interop.DoStatusCodeAndMessage,
		"special_status_message":      interop.DoSpecialStatusMessage,
	} {
		t.Log(name)
		test(t.Context(), grpc_testing.NewTestServiceClient(c))
	}
	interop.DoUnimplementedService(t.Context(), grpc_testing.NewUnimplementedServiceClient(c))
	interop.DoUnimplementedMethod(t.Context(), c)
}

func TestEveryKindOfGRPCCallIsProxied(t *testing.T) {
	t.Parallel()
	pair := httptest.NewTLSServer(nil) // used only for its certificate for 127.0.0.1
	defer pair.Close()
	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: pair.Certificate().Raw}))

	for kind, address := range map[string]string{
		"h2c":   serveGRPC(t),
		"https": serveGRPC(t, grpc.Creds(credentials.NewServerTLSFromCert(&pair.TLS.Certificates[0]))),
	} {
		t.Run(kind, func(t *testing.T) {
			mesh := newTestMesh(t, options{http2: true, routes: fmt.Sprintf(`---
kind: Route
name: grpc
hosts: [grpc.example.com]
upstreams: [{url: "%s://%s", ca: "%s"}]
allow: [{anyone: true}]
`, kind, address, strings.ReplaceAll(ca, "\n", `\n`))})
			runGRPCInteropTests(t, dialGRPC(t, mesh.server.Listener.Addr().String()))
		})
	}
}

// The client has no deadline timer of its own in this test, so the application's stream reset always
// arrives first.
func TestGRPCResetAfterTheDeadlineIsDeadlineExceeded(t *testing.T) {
	t.Parallel()
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/streaming" {
			w.Header().Set("Content-Type", "application/grpc")
			_ = http.NewResponseController(w).Flush()
		}
		panic(http.ErrAbortHandler)
	}))
	app.Config.Protocols = new(http.Protocols)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Start()
	t.Cleanup(app.Close)

	mesh := newTestMesh(t, options{http2: true, routes: fmt.Sprintf(`---
kind: Route
name: grpc
hosts: [grpc.example.com]
upstreams: [{url: "h2c://%s"}]
allow: [{anyone: true}]
`, app.Listener.Addr())})

	for _, tc := range []struct {
		path, timeout string
		status        int
		grpcStatus    string
	}{
		{"/unary", "1n", http.StatusOK, "4"},
		{"/streaming", "1n", http.StatusOK, "4"},
		{"/unary", "99999999H", http.StatusBadGateway, ""},
		{"/unary", "-1n", http.StatusBadGateway, ""},
		{"/unary", "1", http.StatusBadGateway, ""},
	} {
		r := mesh.request(http.MethodPost, "grpc.example.com", tc.path, nil)
		r.Header.Set("Content-Type", "application/grpc")
		r.Header.Set("Grpc-Timeout", tc.timeout)

		res := mesh.do(r)

		got := res.Header.Get("Grpc-Status") + res.Trailer.Get("Grpc-Status")
		if res.StatusCode != tc.status || got != tc.grpcStatus {
			t.Errorf("case %+v: got HTTP status %d and gRPC status %q, want the case's status and grpcStatus",
				tc, res.StatusCode, got)
		}
	}
}

// A gRPC client uses the stream's final status code to decide whether to reconnect.
func TestGRPCStreamEndsWithCodeThatMatchesCause(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		end  func(mesh *testMesh, sid, routes string, stop func(time.Duration) error)
		want codes.Code
	}{
		"the session is revoked": {func(mesh *testMesh, sid, _ string, _ func(time.Duration) error) { mesh.revoke(sid) },
			codes.Unauthenticated},
		"the policy has changed": {func(mesh *testMesh, _, routes string, _ func(time.Duration) error) {
			mesh.apply(settingsYAML + strings.Replace(routes, "okta/finance", "okta/other", 1))
		}, codes.PermissionDenied},
		"the node stops": {func(_ *testMesh, _, _ string, stop func(time.Duration) error) { _ = stop(0) }, codes.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			routes := fmt.Sprintf(`---
kind: Route
name: grpc
hosts: [grpc.example.com]
upstreams: [{url: "h2c://%s"}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
`, serveGRPC(t))

			mesh := newTestMesh(t, options{routes: routes})
			address, stop := mesh.serve(t)
			cookie, sid := mesh.signInAs("okta/finance")
			both, err := grpc_testing.NewTestServiceClient(dialGRPC(t, address)).FullDuplexCall(
				metadata.AppendToOutgoingContext(t.Context(), "cookie", cookie.String()))
			if err != nil {
				t.Fatal(err)
			}

			for range 2 {
				if err := both.Send(&grpc_testing.StreamingOutputCallRequest{
					ResponseParameters: []*grpc_testing.ResponseParameters{{Size: 1}}}); err != nil {
					t.Fatal(err)
				}
				if _, err := both.Recv(); err != nil {
					t.Fatal(err)
				}
				mesh.apply(settingsYAML + strings.Replace(routes, "allow: [", "allow: [{groups: [okta/more]}, ", 1))
			}

			tc.end(mesh, sid, routes, stop)
			if _, err := both.Recv(); grpcstatus.Code(err) != tc.want {
				t.Errorf("the stream ended with error %v, want the code %s", err, tc.want)
			}
		})
	}
}

func TestProxyPresentsClientCertificateToUpstream(t *testing.T) {
	t.Parallel()
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.TLS.PeerCertificates[0].DNSNames)
	}))
	app.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert, MaxVersion: tls.VersionTLS12}
	app.Config.ErrorLog = log.New(io.Discard, "", 0)
	app.StartTLS()
	defer app.Close()

	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: app.Certificate().Raw}))
	mesh := newTestMesh(t, options{routes: fmt.Sprintf(`---
kind: Route
name: secure
hosts: [secure.example.com]
upstreams: [{url: "%s", ca: "%s", client_certificate: {secret: ours}}]
allow: [{anyone: true}]
`, app.URL, strings.ReplaceAll(ca, "\n", `\n`))})

	if res := mesh.get("secure.example.com", "/", nil); res.StatusCode != http.StatusBadGateway {
		t.Errorf("response without the certificate's secret = %d %s, want 502", res.StatusCode, res.body)
	}

	pair := writePair(t, t.TempDir(), "ours", "proxy.example.com")
	certificate, err := os.ReadFile(pair.CertFile)
	if err != nil {
		t.Fatal(err)
	}
	key, err := os.ReadFile(pair.KeyFile)
	if err != nil {
		t.Fatal(err)
	}

	mesh.storeSecrets("ours", map[string]string{"assert/eu-west/_": string(certificate) + string(key)})
	if res := mesh.get("secure.example.com", "/", nil); res.body != "[proxy.example.com]" {
		t.Errorf("response with the secret = %d %s, want the application to see the certificate for proxy.example.com",
			res.StatusCode, res.body)
	}

	if o := mesh.awaitRecords("outcome", 1)[0]; !strings.Contains(o.Reason, "there is no secret") {
		t.Errorf("the first outcome's reason = %q, want it to contain \"there is no secret\"", o.Reason)
	}
}
