package proxy_test

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// tokenMesh has a proxy with a Kubernetes token named prod. The cluster responds with the credential that
// it receives.
type tokenMesh struct {
	clusterMesh
	token proxy.KubernetesToken
}

func newTokenMesh(t *testing.T, ca []byte) tokenMesh {
	t.Helper()
	cluster := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Impersonate-User") == "" && r.Header.Get("Authorization") != "" {
			t.Errorf("the request for %s carries the token without Impersonate-User, so it would act as the service account",
				r.URL)
		}
		_, _ = io.WriteString(w, r.Header.Get("Authorization"))
	}))
	t.Cleanup(cluster.Close)

	if ca == nil {
		ca = cluster.Certificate().Raw
	}

	dir := t.TempDir()
	mesh := tokenMesh{token: proxy.KubernetesToken{Name: "prod", URL: cluster.URL,
		CAFile: filepath.Join(dir, "ca.crt"), TokenFile: filepath.Join(dir, "token")}}
	writeText(t, mesh.token.CAFile, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca})))
	writeText(t, mesh.token.TokenFile, "first\n")
	mesh.clusterMesh = newClusterMesh(t, options{tokens: []proxy.KubernetesToken{mesh.token}})
	return mesh
}

func writeText(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func (mesh tokenMesh) route(token, region, more string, urls ...string) {
	upstreams := ""
	for _, url := range urls {
		upstreams += fmt.Sprintf("{url: %q, region: %s}, ", url, region)
	}
	mesh.apply(settingsYAML + fmt.Sprintf("---\n{kind: Route, name: prod, hosts: [%s], upstreams: [%s], %s"+
		"kubernetes: {proxy_token: %s}, identity_providers: [okta], allow: [{groups: [okta/sre]}]}",
		clusterHost, upstreams, more, token))
}

// expectClusterCredential sends a user's request and checks the credential that the cluster receives. If
// want is empty, the request must fail.
func (mesh tokenMesh) expectClusterCredential(want string) {
	mesh.t.Helper()
	res := mesh.do(mesh.kubectl(podsPath, "okta/sre"))
	if want == "" && res.StatusCode < http.StatusInternalServerError || want != "" && res.body != want {
		mesh.t.Errorf("response = %d %s, want the cluster to receive %q (a 5xx status if that is empty)",
			res.StatusCode, res.body, want)
	}
}

func TestKubernetesProxyTokenIsReloadedFromFile(t *testing.T) {
	t.Parallel()
	mesh := newTokenMesh(t, nil)
	mesh.route("prod", "us-east", "", mesh.token.URL)
	mesh.expectClusterCredential("Bearer first")

	writeText(t, mesh.token.TokenFile, "second")
	mesh.expectClusterCredential("Bearer second")

	for _, text := range []string{"", "two\nlines", strings.Repeat("a", 17<<10)} {
		writeText(t, mesh.token.TokenFile, text)
		mesh.expectClusterCredential("")
	}
}

func TestKubernetesProxyTokenIsSentOnlyToItsCluster(t *testing.T) {
	t.Parallel()
	mesh := newTokenMesh(t, nil)
	// This server has the same certificate as the cluster.
	other := httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("another server received a request for %s with headers %v, want none", r.URL, r.Header)
	}))
	defer other.Close()

	mesh.route("prod", "eu-west", "", other.URL)
	mesh.expectClusterCredential("")
	mesh.route("staging", "eu-west", "", mesh.token.URL)
	mesh.expectClusterCredential("")
	mesh.route("prod", "eu-west", "", other.URL, mesh.token.URL)
	for range 4 {
		mesh.expectClusterCredential("Bearer first")
	}

	mesh.route("prod", "eu-west", "health: /api/v1/secrets, ", mesh.token.URL)
	target := mesh.proxy.Targets()[0]
	if _, err := target.Try(t.Context()); err != nil { // the cluster's handler fails the test if the health check carries the token
		t.Error(err)
	}
}

func TestKubernetesProxyTokenIsNotSentToClusterWithUntrustedCA(t *testing.T) {
	t.Parallel()
	ca := certtest.SelfSigned(&x509.Certificate{IsCA: true, BasicConstraintsValid: true})
	mesh := newTokenMesh(t, ca.Raw)
	mesh.route("prod", "eu-west", "", mesh.token.URL)
	mesh.expectClusterCredential("")

	writeText(t, mesh.token.CAFile, "") // an empty CA file must not fall back to the system's CAs
	if _, err := proxy.New(mesh.cfg); err == nil || !strings.Contains(err.Error(), "no PEM certificate") {
		t.Errorf("New with an empty CA file: got error %v, want \"no PEM certificate\"", err)
	}
}

func TestKubernetesTokenFileMayUseWindowsEncodings(t *testing.T) {
	t.Parallel()
	mesh := newTokenMesh(t, nil)
	mesh.route("prod", "us-east", "", mesh.token.URL)
	for _, text := range []string{"\ufeffab\r\n", "\xff\xfea\x00b\x00\r\x00\n\x00"} {
		writeText(t, mesh.token.TokenFile, text)
		mesh.expectClusterCredential("Bearer ab")
	}
}
