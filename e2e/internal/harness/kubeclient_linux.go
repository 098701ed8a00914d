package harness

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// KubeAPIURL is the API server's URL inside the cluster's network namespace.
const KubeAPIURL = "https://" + KubeAddress + ":6443"

// KubeClient calls the API server over HTTP, which costs far less CPU time than kubectl.
type KubeClient struct {
	Transport *http.Transport // dials inside the cluster's network namespace
	Token     string
}

// Client returns a client with the cluster administrator's token.
func (k *KubeCluster) Client() KubeClient {
	k.T.Helper()
	authority, err1 := os.ReadFile(filepath.Join(k.Dir, "ca.crt"))
	tokens, err2 := os.ReadFile(filepath.Join(k.Dir, "tokens.csv"))
	if err := errors.Join(err1, err2); err != nil {
		k.T.Fatal(err)
	}

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true,
		DialContext: k.Dial}
	k.T.Cleanup(transport.CloseIdleConnections)

	token, _, _ := strings.Cut(string(tokens), ",")
	return KubeClient{Transport: transport, Token: token}
}

// Try sends a request with a YAML body, and returns the response's status and JSON. A PATCH is a server-side
// apply.
func (c KubeClient) Try(t testing.TB, method, path, body string) (int, []byte) {
	t.Helper()
	contentType := "application/yaml"
	if method == http.MethodPatch {
		contentType = "application/apply-patch+yaml"
		path += "?fieldManager=test&force=true"
	}

	r, err := http.NewRequestWithContext(t.Context(), method, KubeAPIURL+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+c.Token)
	r.Header.Set("Content-Type", contentType)

	response, err := c.Transport.RoundTrip(r)
	if err != nil {
		t.Fatalf("%s %s: %v", method, path, err)
	}
	defer response.Body.Close()

	text, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatalf("%s %s: %v", method, path, err)
	}
	return response.StatusCode, text
}

// Do is like Try, but fails the test unless the request succeeds.
func (c KubeClient) Do(t testing.TB, method, path, body string) []byte {
	t.Helper()
	status, text := c.Try(t, method, path, body)
	if status >= http.StatusMultipleChoices {
		t.Fatalf("%s %s: status %d: %s", method, path, status, text)
	}
	return text
}

// AccountToken requests a token for a service account in the default namespace.
func (c KubeClient) AccountToken(t testing.TB, account, audience string) string {
	t.Helper()
	text := c.Do(t, http.MethodPost, "/api/v1/namespaces/default/serviceaccounts/"+account+"/token",
		fmt.Sprintf("spec: {audiences: [%q]}", audience))

	var response struct{ Status struct{ Token string } }
	if err := json.Unmarshal(text, &response); err != nil {
		t.Fatal(err)
	}
	return response.Status.Token
}
