package secretstore_test

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/secretstore"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// newSecret generates a provisioning secret, as a rotation does.
func newSecret(t testing.TB) keyring.ProvisioningSecret {
	t.Helper()
	var pin [32]byte
	rand.Read(pin[:])
	s, err := keyring.GenerateKey(pin, nil)
	must.Do(t, err)
	return s
}

func newSecretStore(t testing.TB, c secretstore.Config) secretstore.Store {
	t.Helper()
	s, err := secretstore.New(c)
	must.Do(t, err)
	return s
}

// wantError checks an error's kind and text, and that it contains no part of the secret.
func wantError(
	t testing.TB, what string, err error, kind fault.Kind, wantText string, secret keyring.ProvisioningSecret,
) {
	t.Helper()
	if !fault.Is(err, kind) || !strings.Contains(fmt.Sprint(err), wantText) {
		t.Errorf("%s: got error %v (kind %v), want kind %v with %q", what, err, fault.KindOf(err), kind, wantText)
	}
	if containsSecret(fmt.Sprint(err), secret) {
		t.Errorf("%s: the error contains the secret", what)
	}
}

// containsSecret reports whether text contains the secret or a large part of it, in plain or encoded form.
func containsSecret(text string, secret keyring.ProvisioningSecret) bool {
	whole := secret.String()
	body := whole[len("iapk_")+17:]
	for _, form := range []string{body[:20], body[len(body)-20:], hex.EncodeToString([]byte(whole))[20:],
		base64.StdEncoding.EncodeToString([]byte(whole))[30:]} {
		if strings.Contains(text, form) {
			return true
		}
	}
	return false
}

// recordedRequest is a request as the test server received it.
type recordedRequest struct {
	method, path string
	header       http.Header
	body         string
}

// server is an HTTP test server that records requests and responds by calling answer.
type server struct {
	*httptest.Server
	mu     sync.Mutex
	seen   []recordedRequest                                     // guarded by mu
	answer func(w http.ResponseWriter, n int, r recordedRequest) // n is the number of earlier requests
}

func serve(t testing.TB, answer func(w http.ResponseWriter, n int, r recordedRequest)) *server {
	t.Helper()
	s := &server{answer: answer}
	s.Server = httptest.NewServer(s)
	t.Cleanup(s.Close)
	return s
}

// serveTLS is like serve, but uses TLS. It also returns the path of a file with the server's CA
// certificate.
func serveTLS(t testing.TB, answer func(w http.ResponseWriter, n int, r recordedRequest)) (*server, string) {
	t.Helper()
	s := &server{answer: answer}
	s.Server = httptest.NewTLSServer(s)
	t.Cleanup(s.Close)
	file := filepath.Join(t.TempDir(), "ca.pem")
	must.Do(t, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}),
		0o600))
	return s, file
}

func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	s.mu.Lock()
	n := len(s.seen)
	got := recordedRequest{r.Method, r.URL.RequestURI(), r.Header, string(body)}
	s.seen = append(s.seen, got)
	s.mu.Unlock()
	s.answer(w, n, got)
}

func (s *server) requests() []recordedRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]recordedRequest(nil), s.seen...)
}

// onlyInBodies checks that no request carries the secret anywhere but in its body.
func (s *server) onlyInBodies(t testing.TB, secret keyring.ProvisioningSecret) {
	t.Helper()
	for _, r := range s.requests() {
		if containsSecret(r.path, secret) || containsSecret(fmt.Sprint(r.header), secret) {
			t.Errorf("%s %s: the secret appears in the URL or a header, want it only in the body", r.method, r.path)
		}
	}
}

func TestFileStoreReplacesContentAndRestrictsMode(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path := filepath.Join(dir, "edge.key")
	must.Do(t, os.WriteFile(path, []byte("the old key\n"), 0o644))
	s, secret := newSecretStore(t, secretstore.Config{File: path}), newSecret(t)

	for range 2 { // the second Put must change nothing
		must.Do(t, s.Put(t.Context(), secret))
	}

	data, err := os.ReadFile(path)
	must.Do(t, err)
	info, err := os.Stat(path)
	must.Do(t, err)
	if string(data) != secret.String()+"\n" || info.Mode().Perm() != 0o600 {
		t.Errorf("the file has %d bytes and mode %o, want the secret plus a newline, and mode 600",
			len(data), info.Mode().Perm())
	}
	if entries, _ := os.ReadDir(dir); len(entries) != 1 {
		t.Errorf("directory entries = %v, want only the key file", entries)
	}
}

func TestFileStoreRefusesUnwritableTargets(t *testing.T) {
	t.Parallel()
	dir, secret := t.TempDir(), newSecret(t)
	must.Do(t, os.Mkdir(filepath.Join(dir, "directory"), 0o700))
	must.Do(t, os.WriteFile(filepath.Join(dir, "target"), []byte("old"), 0o600))
	must.Do(t, os.Symlink(filepath.Join(dir, "target"), filepath.Join(dir, "link")))

	for name, wantText := range map[string]string{"directory": "not a regular file", "link": "not a regular file",
		"none/edge.key": "no such file"} {
		err := newSecretStore(t, secretstore.Config{File: filepath.Join(dir, name)}).Put(t.Context(), secret)
		wantError(t, name, err, fault.Unavailable, wantText, secret)
	}

	if data, _ := os.ReadFile(filepath.Join(dir, "target")); string(data) != "old" {
		t.Error("the symlink's target was overwritten, want it unchanged")
	}
}

// script returns a command that runs body with sh -c. It avoids writing a script file, because a child
// forked by another test may hold that file open for writing, and executing it would then fail.
func script(body string, args ...string) []string {
	return append([]string{"/bin/sh", "-c", body, "store-key"}, args...)
}

func TestCommandStorePassesSecretOnlyOnStdin(t *testing.T) {
	t.Setenv("IAPMESH_TEST_JOIN_KEY", "iapk_somebody's") // a node may have joined with a key from such a variable
	t.Setenv("IAPMESH_TEST_REGION", "eu-west")
	dir, secret := t.TempDir(), newSecret(t)
	s := newSecretStore(t, secretstore.Config{Command: script(`
cat > "$1/stdin"
env > "$1/env"
tr '\0' '\n' < /proc/$$/cmdline > "$1/cmdline"
`, dir)})

	must.Do(t, s.Put(t.Context(), secret))
	got := map[string]string{}
	for _, name := range []string{"stdin", "env", "cmdline"} {
		data, err := os.ReadFile(filepath.Join(dir, name))
		must.Do(t, err)
		got[name] = string(data)
	}

	if got["stdin"] != secret.String()+"\n" {
		t.Errorf("the command's stdin has %d bytes, want the secret plus a newline", len(got["stdin"]))
	}
	if containsSecret(got["env"], secret) || containsSecret(got["cmdline"], secret) || strings.Contains(got["env"], "iapk_") {
		t.Error("a provisioning key appears in the command's environment or arguments")
	}
	if !strings.Contains(got["env"], "IAPMESH_TEST_REGION=eu-west") {
		t.Error("the command's environment lacks IAPMESH_TEST_REGION, want the node's environment inherited")
	}
}

func TestCommandStoreErrorOmitsCommandOutput(t *testing.T) {
	t.Parallel()
	secret := newSecret(t)
	for name, body := range map[string]string{"plain": "cat; exit 3", "encoded": "base64 >&2; exit 3",
		"endless": "cat; yes 2>/dev/null | head -c 3000000; exit 3"} {
		err := newSecretStore(t, secretstore.Config{Command: script(body)}).Put(t.Context(), secret)
		wantError(t, name, err, fault.Unavailable, "exit status 3", secret)
		if len(err.Error()) > 400 {
			t.Errorf("%s: the error has %d bytes, want at most 400", name, len(err.Error()))
		}
	}
}

func TestCommandStoreKillsHangingCommand(t *testing.T) {
	t.Parallel()
	dir, secret := t.TempDir(), newSecret(t)
	s := newSecretStore(t, secretstore.Config{Command: script(`
sleep 600 & echo $! > "$1/child"
echo $$ > "$1/ready"
wait
`, dir)})

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	failed := make(chan error, 1)
	go func() { failed <- s.Put(ctx, secret) }()

	read := func(name string) string {
		data, _ := os.ReadFile(filepath.Join(dir, name))
		return strings.TrimSpace(string(data))
	}
	waittest.Eventually(t, "the command has started", func() bool { return read("ready") != "" && read("child") != "" })

	cancel()
	select {
	case err := <-failed:
		wantError(t, "cancelled", err, fault.Unavailable, "timed out", secret)
	case <-time.After(patience):
		t.Fatal("Put did not return after its context was canceled")
	}

	waittest.Eventually(t, "the command's child process has exited", func() bool {
		stat, err := os.ReadFile("/proc/" + read("child") + "/stat")
		// The PID may have been reused by another process, or the child may be a zombie.
		return errors.Is(err, os.ErrNotExist) || err == nil &&
			(!strings.Contains(string(stat), "(sleep)") || strings.Contains(string(stat), ") Z "))
	})
}

// patience is far longer than any step of these tests takes, and far shorter than the sleep of the command
// that must be killed.
const patience = 2 * time.Minute

func TestValidateRequiresExactlyOneWellFormedSecretStore(t *testing.T) {
	t.Parallel()
	vault := secretstore.Vault{Address: "https://vault.example.com", Mount: "secret", Path: "iapmesh/edge"}
	vault.Token.File = "/run/token"
	change := func(f func(v *secretstore.Vault)) secretstore.Config {
		v := vault
		f(&v)
		return secretstore.Config{Vault: v}
	}
	aws := secretstore.AWS{SecretID: "iapmesh/edge", Region: "eu-west-1"}

	for name, tc := range map[string]struct {
		c        secretstore.Config
		wantText string // empty if the configuration is valid
	}{
		"a file":    {secretstore.Config{File: "/etc/edge.key"}, ""},
		"a command": {secretstore.Config{Command: []string{"/bin/store", "edge"}}, ""},
		"aws":       {secretstore.Config{AWS: aws}, ""},
		"gcp":       {secretstore.Config{GCP: secretstore.GCP{Secret: "projects/p/secrets/edge"}}, ""},
		"gcp, regional": {secretstore.Config{GCP: secretstore.GCP{Secret: "projects/p/locations/europe-west1/secrets/edge",
			Endpoint: "https://secretmanager.europe-west1.rep.googleapis.com"}}, ""},
		"vault":                {secretstore.Config{Vault: vault}, ""},
		"none":                 {secretstore.Config{}, "secret_store: set exactly one"},
		"two":                  {secretstore.Config{File: "/etc/edge.key", AWS: aws}, "secret_store: set exactly one"},
		"a relative file":      {secretstore.Config{File: "edge.key"}, "secret_store.file"},
		"a relative command":   {secretstore.Config{Command: []string{"store"}}, "secret_store.command"},
		"aws without a secret": {secretstore.Config{AWS: secretstore.AWS{Region: "eu-west-1"}}, "aws_secrets_manager.secret_id"},
		"aws without a region": {secretstore.Config{AWS: secretstore.AWS{SecretID: "x"}}, "aws_secrets_manager.region"},
		"aws in the clear": {secretstore.Config{AWS: secretstore.AWS{SecretID: "x", Region: "r",
			Endpoint: "http://aws.example.com"}}, "aws_secrets_manager.endpoint"},
		"a gcp version": {secretstore.Config{GCP: secretstore.GCP{Secret: "projects/p/secrets/edge/versions/1"}},
			"gcp_secret_manager.secret"},
		"vault in the clear": {change(func(v *secretstore.Vault) { v.Address = "http://vault.example.com" }),
			"vault.address"},
		"vault with a password": {change(
			func(v *secretstore.Vault) { v.Address = "https://ana:s3cret@vault.example.com" }), "vault.address"},
		"vault nowhere":       {change(func(v *secretstore.Vault) { v.Address = "" }), "vault.address"},
		"vault, no mount":     {change(func(v *secretstore.Vault) { v.Mount = "" }), "vault.mount"},
		"vault, up and away":  {change(func(v *secretstore.Vault) { v.Path = "../sys/policy" }), "vault.path"},
		"vault, a query":      {change(func(v *secretstore.Vault) { v.Path = "edge?version=1" }), "vault.path"},
		"vault without token": {change(func(v *secretstore.Vault) { v.Token.File = "" }), "vault.token"},
		"vault, token once":   {change(func(v *secretstore.Vault) { v.Token.File, v.Token.FD = "", 3 }), "vault.token.fd"},
	} {
		err := tc.c.Validate("rotate[0].secret_store")
		switch {
		case tc.wantText == "" && err != nil:
			t.Errorf("%s: Validate: got error %v, want none", name, err)
		case tc.wantText != "" && (err == nil || !strings.HasPrefix(err.Error(), "rotate[0].secret_store") ||
			!strings.Contains(err.Error(), tc.wantText)):
			t.Errorf("%s: Validate: got error %v, want one that starts with the field path and contains %q",
				name, err, tc.wantText)
		case err != nil && strings.Contains(err.Error(), "s3cret"):
			t.Errorf("%s: the error contains the password", name)
		}

		if _, err := secretstore.New(tc.c); (err == nil) != (tc.wantText == "") {
			t.Errorf("%s: New: got error %v, want it to agree with Validate", name, err)
		}
	}
}

func TestConfigCheckReportsMissingOrUnusableFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	write := func(name string, mode os.FileMode) string {
		path := filepath.Join(dir, name)
		must.Do(t, os.WriteFile(path, []byte("x"), mode))
		return path
	}
	vault := func(token, ca string) secretstore.Config {
		c := secretstore.Config{Vault: secretstore.Vault{Address: "https://v", Mount: "m", Path: "p", CAFile: ca}}
		c.Vault.Token.File = token
		return c
	}

	for name, tc := range map[string]struct {
		c        secretstore.Config
		wantText string
	}{
		"a file":             {secretstore.Config{File: filepath.Join(dir, "new.key")}, ""},
		"no directory":       {secretstore.Config{File: filepath.Join(dir, "none", "new.key")}, "secret_store.file"},
		"a directory":        {secretstore.Config{File: dir}, "not a regular file"},
		"a command":          {secretstore.Config{Command: []string{write("run", 0o700)}}, ""},
		"no command":         {secretstore.Config{Command: []string{filepath.Join(dir, "none")}}, "secret_store.command"},
		"no executable":      {secretstore.Config{Command: []string{write("text", 0o600)}}, "permission denied"},
		"a token":            {vault(write("token", 0o600), ""), ""},
		"no token":           {vault(filepath.Join(dir, "none"), ""), "secret_store.vault.token"},
		"a token for others": {vault(write("open", 0o644), ""), "chmod 600"},
		"no roots":           {vault(write("token2", 0o600), write("ca", 0o600)), "secret_store.vault.ca_file"},
		"no roots for aws": {secretstore.Config{AWS: secretstore.AWS{SecretID: "x", Region: "r",
			CAFile: filepath.Join(dir, "none")}}, "aws_secrets_manager.ca_file"},
	} {
		err := tc.c.Check("secret_store")
		if tc.wantText == "" && err != nil || tc.wantText != "" && (err == nil || !strings.Contains(err.Error(), tc.wantText)) {
			t.Errorf("%s: Check: got error %v, want %q (empty means no error)", name, err, tc.wantText)
		}
	}
}
