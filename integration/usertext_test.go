package integration_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// Older releases stored a secret exactly as its file had it. Such secrets must work even with a byte order
// mark, UTF-16 or CRLF.
func TestSecretsWithWindowsEncodingStillWork(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	store := func(name, value string) {
		t.Helper()
		err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewConfigServiceClient(conn).SetSecret(ctx,
				&iapmeshv1.SetSecretRequest{Name: name, Value: []byte(value)}, o...)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}

	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-Bom") != "abc" || r.Header.Get("X-Wide") != "abc" {
			w.WriteHeader(http.StatusTeapot)
		}
	}))
	t.Cleanup(app.Close)

	store("bom", "\uFEFFabc\r\n")
	store("wide", "\xff\xfea\x00b\x00c\x00\r\x00\n\x00")
	store("dev-client", "\uFEFFnodetest-client-secret\r\n")
	mesh.AwaitRollout(mesh.Apply("kind: Route\nname: keyed\nhosts: [" + nodetest.EchoHost + "]\npath: /keyed\n" +
		"identity_providers: [dev]\nallow: [{authenticated: true}]\nupstreams: [{url: '" + app.URL + "'}]\n" +
		"secret_headers: {X-Bom: bom, X-Wide: wide}\n"))

	eu := mesh.In("eu-west")
	if status := eu.SignIn("ana@example.com").Poll(eu, nodetest.EchoHost, "/keyed"); status != http.StatusOK {
		t.Errorf("status of a request with the secret headers = %d, want 200 (418 means that a header had the wrong value)",
			status)
	}
}
