package main

import (
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// The Job's service account token is not a JWT here, so the mesh could not verify the tokens of the pods.
func TestInitKubernetesCreatesKeysWithoutTokensOnlyOnRequest(t *testing.T) {
	var stored atomic.Int32
	api := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPatch {
			stored.Add(1)
			fmt.Fprint(w, `{"kind": "Secret"}`)
			return
		}
		http.Error(w, `{"kind": "Status", "reason": "NotFound"}`, http.StatusNotFound)
	}))
	defer api.Close()

	host, port, err := net.SplitHostPort(api.Listener.Addr().String())
	must.Do(t, err)
	t.Setenv("KUBERNETES_SERVICE_HOST", host)
	t.Setenv("KUBERNETES_SERVICE_PORT", port)

	dir := t.TempDir()
	authority := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw})
	for name, content := range map[string]string{"ca.crt": string(authority), "namespace": "mesh", "token": "static"} {
		must.Do(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}

	job := func(accounts string) (output string, status int) {
		t.Setenv("IAPMESH_JOIN_ACCOUNTS", accounts)
		t.Setenv("IAPMESH_AGGREGATOR_ACCOUNTS", accounts)
		args := strings.Fields("init-kubernetes --name mesh-0 --region eu --roles control --trust-domain mesh.test " +
			"--listen-mesh 127.0.0.1:1 --listen-gossip 127.0.0.1:2 --mesh-secret created --profile-secret admin " +
			"--join-secret join --aggregator-secret aggregator")

		var out strings.Builder
		status = run(t.Context(), append(args, "--service-account-dir", dir, "--data-dir", filepath.Join(dir, "data")),
			strings.NewReader(""), &out, &out)
		return out.String(), status
	}

	// With create.token: auto, the chart of 0.8 lists the accounts, and does not pass --require-token.
	if out, status := job("default"); status != 1 || stored.Load() != 0 || !strings.Contains(out, "create.token: never") {
		t.Fatalf("exit status %d with %d Secrets, want 1 with none, and advice. Output: %s", status, stored.Load(), out)
	}

	// With create.token: never, the chart lists no accounts.
	if out, status := job(""); status != 0 || stored.Load() != 4 {
		t.Errorf("without accounts: exit status %d with %d Secrets, want 0 with 4. Output: %s", status, stored.Load(), out)
	}
}
