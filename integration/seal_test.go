package integration_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// fakeVaultTransit implements as much of Vault's transit engine as a seal needs: it returns the plaintext
// for any ciphertext that it has issued.
type fakeVaultTransit struct {
	mu     sync.Mutex
	status int // if not 0, every request fails with this HTTP status
	calls  int
	held   []string
}

func (v *fakeVaultTransit) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.calls++
	var in struct{ Plaintext, Ciphertext string }
	if v.status != 0 || json.NewDecoder(r.Body).Decode(&in) != nil {
		w.WriteHeader(max(v.status, http.StatusBadRequest))
		fmt.Fprint(w, `{"errors":["Vault is sealed"]}`)
		return
	}

	data := map[string]string{}
	var i int
	switch _, err := fmt.Sscanf(in.Ciphertext, "vault:v1:%d", &i); {
	case r.URL.Path == "/v1/transit/encrypt/mesh":
		data["ciphertext"] = fmt.Sprintf("vault:v1:%d", len(v.held))
		v.held = append(v.held, in.Plaintext)
	case err == nil && i < len(v.held):
		data["plaintext"] = v.held[i]
	}
	_ = json.NewEncoder(w).Encode(map[string]any{"data": data})
}

func (v *fakeVaultTransit) failWithStatus(status int) (calls int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.status = status
	return v.calls
}

func (v *fakeVaultTransit) callCount() int {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.calls
}

// logBuffer is a log destination that a test can read while it is being written.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logBuffer) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), text)
}

// vaultSealedConfig starts a fake Vault, and returns it with the configuration of a control node that it
// seals.
func vaultSealedConfig(t *testing.T) (*fakeVaultTransit, node.Config) {
	t.Helper()
	vault := new(fakeVaultTransit)
	server := httptest.NewServer(vault)
	t.Cleanup(server.Close)
	t.Setenv("VAULT_ADDR", server.URL)
	t.Setenv("VAULT_TOKEN", "hvs.test")
	c := node.DefaultConfig()
	next := nodetest.Addresses(t)
	c.Name, c.Region, c.Roles, c.DataDir = "ctl-1", "eu-west", []string{"control"}, filepath.Join(t.TempDir(),
		"ctl-1")
	c.Listen.Mesh, c.Listen.Ops, c.Seal = next(), next(), []string{"hashivault://mesh"}
	return vault, c
}

func TestNodeWaitsForUnavailableKeyProvider(t *testing.T) {
	vault, c := vaultSealedConfig(t)
	vault.failWithStatus(http.StatusServiceUnavailable)
	if _, err := bootstrap.Init(t.Context(), bootstrap.InitConfig{Config: c, TrustDomain: "mesh.test",
		Admin: "ana"}); !fault.Is(err, fault.Unavailable) {
		t.Fatalf("Init while Vault is unavailable: got error %v, want Unavailable without waiting", err)
	}

	vault.failWithStatus(0)
	if _, err := bootstrap.Init(t.Context(), bootstrap.InitConfig{Config: c, TrustDomain: "mesh.test",
		Admin: "ana"}); err != nil {
		t.Fatal(err)
	}

	before := vault.failWithStatus(http.StatusServiceUnavailable)
	log := new(logBuffer)
	opened := make(chan error, 1)
	go func() {
		_, err := node.NewIn(t.Context(), c, node.Env{Logger: slog.New(slog.NewTextHandler(log, nil))})
		opened <- err
	}()
	waittest.Eventually(t, "the node is live but not ready, and /readyz names the key provider", func() bool {
		return getOps(t, c, "/healthz") == `200 {"status":"ok"}` &&
			strings.Contains(getOps(t, c, "/readyz"), "hashivault://mesh")
	})
	waittest.Eventually(t, "the node has tried Vault three times", func() bool { return vault.callCount() >= before+3 })

	if n := log.count("waiting for a key provider"); n != 1 {
		t.Errorf("\"waiting for a key provider\" was logged %d times, want once", n)
	}

	vault.failWithStatus(0)
	if err := <-opened; err != nil {
		t.Fatalf("NewIn after Vault became available: got error %v, want success", err)
	}
	if log.count("key_provider=hashivault://mesh") != 1 {
		t.Error("the log does not name Vault exactly once as the key provider that unsealed the node")
	}
	if got := getOps(t, c, "/healthz"); !strings.Contains(got, "refused") {
		t.Errorf("GET /healthz after NewIn returned = %s, want the connection refused so that the node can use the address",
			got)
	}
}

func getOps(t *testing.T, c node.Config, path string) string {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+c.Listen.Ops+path, nil)
	if err != nil {
		t.Fatal(err)
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Do(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	var body bytes.Buffer
	_, _ = body.ReadFrom(resp.Body)
	return fmt.Sprint(resp.StatusCode, " ", strings.TrimSpace(body.String()))
}

func TestSecondKeyProviderUnsealsWhenVaultIsDown(t *testing.T) {
	vault, c := vaultSealedConfig(t)
	key := seal.KeyFileURL(filepath.Join(t.TempDir(), "recovery.key"))
	c.Seal = append(c.Seal, key)
	if _, err := bootstrap.Init(t.Context(), bootstrap.InitConfig{Config: c, TrustDomain: "mesh.test",
		Admin: "ana"}); err != nil {
		t.Fatal(err)
	}

	vault.failWithStatus(http.StatusServiceUnavailable)
	log := new(logBuffer)
	if _, err := node.NewIn(t.Context(), c,
		node.Env{Logger: slog.New(slog.NewTextHandler(log, nil))}); err != nil || log.count("key_provider="+key) != 1 {
		t.Errorf("NewIn while Vault is down: got error %v, want success and a log line that names the key file", err)
	}
}

func TestNodeStopsWaitingForKeyProviderOnRefusalOrCancel(t *testing.T) {
	vault, c := vaultSealedConfig(t)
	if _, err := bootstrap.Init(t.Context(), bootstrap.InitConfig{Config: c, TrustDomain: "mesh.test",
		Admin: "ana"}); err != nil {
		t.Fatal(err)
	}
	before := vault.failWithStatus(http.StatusForbidden)
	if _, err := node.NewIn(t.Context(), c, node.Env{}); !fault.Is(err, fault.Invalid) ||
		vault.callCount() != before+1 {
		t.Errorf("NewIn when Vault refuses the token: %d attempts and error %v, want 1 attempt and Invalid",
			vault.callCount()-before, err)
	}

	vault.failWithStatus(http.StatusServiceUnavailable)
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if _, err := node.NewIn(ctx, c, node.Env{}); !fault.Is(err, fault.Unavailable) {
		t.Errorf("NewIn cancelled while it waits for Vault: got error %v, want Unavailable", err)
	}
}
