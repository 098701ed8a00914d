package integration_test

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// storeJoined stores a certificate and its key as cat joins two files that have a BOM and no final newline.
func storeJoined(t *testing.T, mesh *nodetest.Mesh, name string, c certtest.Certificate) {
	t.Helper()
	value := "\uFEFF" + strings.TrimSpace(c.PEM) + "\uFEFF" + strings.TrimSpace(c.KeyPEM)
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConfigServiceClient(conn).SetSecret(ctx,
			&iapmeshv1.SetSecretRequest{Name: name, Value: []byte(value)}, o...)
		return err
	}))
}

func TestJoinedPEMFilesWorkForAnUpstream(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	app.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	app.StartTLS()
	t.Cleanup(app.Close)

	cas := strings.TrimSpace(certtest.New("Other CA", time.Hour, time.Hour).PEM) +
		string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: app.Certificate().Raw}))
	storeJoined(t, mesh, "own", certtest.New("mesh", time.Hour, time.Hour))
	mesh.AwaitRollout(mesh.Apply(fmt.Sprintf("kind: Route\nname: mtls\nhosts: [%s]\npath: /mtls\n"+
		"identity_providers: [dev]\nallow: [{authenticated: true}]\n"+
		"upstreams: [{url: %q, ca: %q, client_certificate: {secret: own}}]\n", nodetest.EchoHost, app.URL, cas)))

	eu := mesh.In("eu-west")
	if status := eu.SignIn("ana@example.com").Poll(eu, nodetest.EchoHost, "/mtls"); status != http.StatusOK {
		t.Errorf("status = %d, want 200", status)
	}
}

func TestBothKeyTypesAreServedAndMonitored(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	const host = "shop.test"
	storeJoined(t, mesh, "ecdsa", certtest.Server("ecdsa", time.Hour, 90*certtest.Day, host))
	storeJoined(t, mesh, "rsa", certtest.SelfSignedWithKey(&x509.Certificate{DNSNames: []string{host},
		NotBefore: time.Now().Add(-89 * certtest.Day), NotAfter: time.Now().Add(certtest.Day)},
		must.Get(rsa.GenerateKey(rand.Reader, 2048))))
	mesh.AwaitRollout(mesh.Apply(strings.Replace(mesh.Configuration(), "name: mesh\n",
		"name: mesh\ncertificates: [{secret: ecdsa}, {secret: rsa}]\n", 1) +
		"\n---\nkind: Route\nname: shop\nhosts: [" + host + "]\nidentity_providers: [dev]\n" +
		"allow: [{authenticated: true}]\nupstreams: [{url: 'http://127.0.0.1:1'}]\n"))

	for _, suite := range []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
		tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256} {
		dialer := tls.Dialer{Config: &tls.Config{ServerName: host, InsecureSkipVerify: true,
			MaxVersion: tls.VersionTLS12, CipherSuites: []uint16{suite}}}
		conn, err := dialer.DialContext(t.Context(), "tcp", mesh.In("eu-west").Config().Listen.Proxy)
		if err != nil {
			t.Fatalf("handshake with %s: %v", tls.CipherSuiteName(suite), err)
		}
		conn.Close()
	}
	awaitWarnings(t, mesh, "certificate_expires (secret rsa) expires at")
}

func TestExpiryWarningNamesCertificateOfAffectedRoute(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	const host = "shop.test"
	storeJoined(t, mesh, "unused", certtest.Server("unused", time.Hour, 10*time.Minute, "unused.test"))
	storeJoined(t, mesh, "ecdsa", certtest.Server("ecdsa", time.Hour, 10*time.Minute, host))
	storeJoined(t, mesh, "rsa", certtest.SelfSignedWithKey(&x509.Certificate{DNSNames: []string{host},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(90 * certtest.Day)},
		must.Get(rsa.GenerateKey(rand.Reader, 2048))))
	mesh.AwaitRollout(mesh.Apply(strings.Replace(mesh.Configuration(), "name: mesh\n",
		"name: mesh\ncertificates: [{secret: unused}, {secret: ecdsa}, {secret: rsa}]\n", 1) +
		"\n---\nkind: Route\nname: shop\nhosts: [" + host + "]\nidentity_providers: [dev]\n" +
		"allow: [{authenticated: true}]\nupstreams: [{url: 'http://127.0.0.1:1'}]\n"))

	mesh.Drift(11 * time.Minute)
	awaitWarnings(t, mesh, "certificate_file eu-west-1: secret ecdsa: it expired at")
	awaitWarnings(t, mesh, "certificate_file This affects route shop")
}
