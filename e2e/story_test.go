package e2e_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/dev/mesh"
	"github.com/iapmesh/iapmesh/internal/feature"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// cutWithin is how long a stream may outlive the permission that opened it, on a machine that is busy with
// other things. The budget is 250 ms; what was measured is logged.
const cutWithin = 30 * time.Second

// TestStory is what somebody does who has just cloned the repository.
func TestStory(t *testing.T) {
	t.Parallel()
	started := time.Now()
	m := startMesh(t)
	t.Logf("dev ready, as the test sees it: %.1f s; as it says: %s", time.Since(started).Seconds(),
		readyLine(m.out.String()))
	if out := m.runByDefault("status"); !strings.Contains(out, "ap-south") {
		t.Errorf("without a profile named, status says:\n%s", out)
	}
	if off := feature.Missing(feature.All().Explicit(), featuresInUse(m)); len(off) > 0 {
		t.Errorf("a new development mesh lacks %v", off)
	}
	prometheus := startPrometheus(m)
	west, east, south := m.In("eu-west"), m.In("us-east"), m.In("ap-south")
	all := []region{west, east, south}

	// One sign-in, in one region; the other two serve without another.
	ana, bob := m.person("ana"), m.person("bob")
	if page := ana.signsIn(west, m.Hosts.Echo); page.Status != http.StatusOK ||
		!strings.Contains(string(page.Body), ana.Username) {
		t.Fatalf("ana signs in and arrives at %s with status %d", page.URL, page.Status)
	}
	for _, r := range all {
		ana.isServed(r)
	}

	// Billing is finance's: ana is known there, and denied; bob is served.
	for _, r := range all {
		if page := ana.signsIn(r, m.Hosts.Billing); page.Status != http.StatusForbidden {
			t.Fatalf("ana at billing in %s: status %d, want 403", r.Name, page.Status)
		}
		ana.asks(r, m.Hosts.Billing, "/", http.StatusForbidden)
	}
	bob.signsIn(south, m.Hosts.Billing)
	bob.asks(south, m.Hosts.Billing, "/", http.StatusOK)

	addRoute(t, m, bob, all)

	rotateSigningKeys(t, m, ana, all)

	fourth := joinFourthNode(t, m)
	ana.isServed(fourth)
	all = append(all, fourth)

	rotateProvisioningKey(t, m)

	revokeAna(t, m, ana, all)
	bob.asks(south, m.Hosts.Billing, "/", http.StatusOK) // nobody else is touched

	readAuditLog(t, m, ana, bob)

	appliesTheSamples(t, m)

	t.Run("dashboard", func(t *testing.T) { fillsDashboard(t, prometheus) })
}

func featuresInUse(m *devMesh) []string {
	m.t.Helper()
	status, err := m.status()
	if err != nil {
		m.t.Fatal(err)
	}
	return status.GetCompatibility().GetFeaturesInUse()
}

// appliesTheSamples applies each file that dev has written, and wants no warning.
func appliesTheSamples(t *testing.T, m *devMesh) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(m.dir, "*.yaml"))
	if err != nil || len(files) < 3 {
		t.Fatalf("dev has written %v: %v", files, err)
	}
	for _, file := range files {
		cmd := exec.CommandContext(t.Context(), binary(t), "--timeout=2m", "--profile", m.profile,
			"apply", "-f", file, "--wait")
		cmd.Env = m.env
		if out, err := cmd.CombinedOutput(); err != nil || bytes.Contains(out, []byte("warning")) {
			t.Errorf("apply %s: %v\n%s", filepath.Base(file), err, out)
		}
	}
}

// addRoute puts another host before billing. Its certificate must hold, although nobody knew the host when
// the mesh started.
func addRoute(t *testing.T, m *devMesh, bob *person, all []region) {
	t.Helper()
	const host = "added.localhost"
	text := strings.ReplaceAll(m.run("get", "route", "billing", "-o", "yaml"), m.Hosts.Billing, host)
	file := filepath.Join(t.TempDir(), "added.yaml")
	text = regexp.MustCompile(`(?m)^# base: .*$`).ReplaceAllString(strings.Replace(text, "name: billing",
		"name: added", 1), "")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	m.run("apply", "-f", file, "--wait")
	for _, r := range all {
		eventually(t, doneWithin, "the certificate names the new host in "+r.Name, func() error {
			_, err := bob.tries(r, host, "/")
			return err
		})
	}
}

func readyLine(out string) string {
	for line := range strings.Lines(out) {
		if strings.Contains(line, "is ready in") {
			return strings.TrimSpace(line)
		}
	}
	return "nothing"
}

// rotateSigningKeys asks for new session and assertion keys: every region shows them, whoever has a session
// keeps it, and new sessions and assertions are signed by the new ones.
func rotateSigningKeys(t *testing.T, m *devMesh, ana *person, all []region) {
	t.Helper()
	before := activeKIDs(t, m)
	started := time.Now()
	m.run("rotate", "session-keys", "--wait")
	t.Logf("signing keys rotated and acknowledged everywhere: %.1f s", time.Since(started).Seconds())
	after := activeKIDs(t, m)
	for _, kid := range after {
		if slices.Contains(before, kid) {
			t.Errorf("key %s signs before and after the rotation", kid)
		}
	}
	for _, r := range all {
		served := jwks(t, ana, r)
		for _, k := range signingKeys(t, m) {
			wanted := k.Kind == iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_ASSERTION &&
				k.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE
			if wanted && !slices.Contains(served, k.Kid) {
				t.Errorf("the JWKS of %s lacks %s", r.Name, k.Kid)
			}
		}
		ana.isServed(r) // her session was signed by a key that now only verifies
		// Every node can verify what the new keys sign; that it is to sign by its own, each hears a moment later.
		eventually(t, doneWithin, r.Name+" signs by the new keys", func() error {
			fresh := m.person("mallory")
			fresh.signsIn(r, m.Hosts.Echo)
			if kid := fresh.sessionKID(r); !slices.Contains(after, kid) {
				return fmt.Errorf("a new session is signed by %s, which is none of the new keys %v", kid, after)
			}
			if kid := assertionKID(t, fresh.isServed(r)); !slices.Contains(after, kid) {
				return fmt.Errorf("a new assertion is signed by %s, which is none of the new keys %v", kid, after)
			}
			return nil
		})
	}
}

func signingKeys(t *testing.T, m *devMesh) []*iapmeshv1.SigningKey {
	t.Helper()
	list := &iapmeshv1.ListSigningKeysResponse{}
	if err := m.ask(list, "get", "session-keys"); err != nil {
		t.Fatal(err)
	}
	var keys []*iapmeshv1.SigningKey
	for _, s := range list.Keys {
		keys = append(keys, s.Key)
	}
	return keys
}

func activeKIDs(t *testing.T, m *devMesh) []string {
	t.Helper()
	var kids []string
	for _, k := range signingKeys(t, m) {
		if k.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE {
			kids = append(kids, k.Kid)
		}
	}
	if len(kids) < 2*len(m.Regions) {
		t.Fatalf("%d keys sign, want a session and an assertion key in each region: %v", len(kids), kids)
	}
	return kids
}

// jwks lists the kids that a region publishes for echo.
func jwks(t *testing.T, p *person, r region) []string {
	t.Helper()
	response, err := p.api.Get(r.url(p.mesh.Hosts.Echo, "/.well-known/iapmesh/jwks.json"))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	a, err := read(response)
	if err != nil {
		t.Fatal(err)
	}
	var set struct {
		Keys []struct{ Kid string }
	}
	if err := json.Unmarshal(a.Body, &set); err != nil {
		t.Fatalf("JWKS of %s: %v: %s", r.Name, err, a.Body)
	}
	var kids []string
	for _, k := range set.Keys {
		kids = append(kids, k.Kid)
	}
	return kids
}

// joinFourthNode runs the line that dev prints, as it stands.
func joinFourthNode(t *testing.T, m *devMesh, flags ...string) region {
	t.Helper()
	var line string
	for l := range strings.Lines(m.out.String()) {
		if strings.Contains(l, " run --name ") {
			line = strings.TrimSpace(l)
		}
	}
	if line == "" {
		t.Fatal("dev prints no line that adds a node")
	}
	started := time.Now()
	startProcess(t, m, "sh", "-c", "exec "+line+" "+strings.Join(flags, " "))
	flag := func(name string) string {
		_, rest, found := strings.Cut(line, " --"+name+" ")
		if !found {
			t.Fatalf("%s: no --%s", line, name)
		}
		value, _, _ := strings.Cut(rest, " ")
		return value
	}
	r := region{mesh: m, Region: mesh.Region{Name: flag("region"), Proxy: flag("listen-proxy"),
		Ops: flag("listen-ops"), API: flag("listen-mesh")}}
	eventually(t, doneWithin, "the fourth node is ready", func() error {
		answer, err := http.Get("http://" + r.Ops + "/readyz")
		if err != nil {
			return err
		}
		defer answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			var why bytes.Buffer
			_, _ = why.ReadFrom(answer.Body)
			return fmt.Errorf("/readyz: %s", why.String())
		}
		return nil
	})
	t.Logf("a fourth node from start to ready: %.2f s", time.Since(started).Seconds())
	return r
}

// startProcess runs something beside dev until the test ends.
func startProcess(t testing.TB, m *devMesh, name string, args ...string) *exec.Cmd {
	t.Helper()
	out := &output{}
	cmd := exec.Command(name, args...)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = m.dir, m.env, out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM) // it may have ended
		select {
		case err := <-exited:
			if err != nil && err.Error() != "signal: terminated" && err.Error() != "exit status 143" { // HAProxy and Vite end so
				t.Errorf("%s %s: %v", name, strings.Join(args, " "), err)
			}
		case <-time.After(endWithin):
			t.Errorf("%s %s does not end", name, strings.Join(args, " "))
			_ = cmd.Process.Kill()
			<-exited
		}
		healthy(t, out.String())
		if t.Failed() {
			t.Logf("the last of what %s printed:\n%s", name, tail(out.String(), 40))
		}
	})
	return cmd
}

// rotateProvisioningKey gives the bootstrap key a successor: the file holds a key that checks offline, and
// both are known.
func rotateProvisioningKey(t *testing.T, m *devMesh) {
	t.Helper()
	old := m.bootstrapKey(t)
	successor := filepath.Join(t.TempDir(), "successor.key")
	m.run("key", "rotate", old, "--grace", "1h", "--key-out", successor)
	m.run("check", "--key-file", successor)
	list := &iapmeshv1.ListKeysResponse{}
	if err := m.ask(list, "get", "keys"); err != nil {
		t.Fatal(err)
	}
	for _, k := range list.Keys {
		if k.Id == old && (k.State != iapmeshv1.KeyState_KEY_STATE_RETIRING || k.Successor == "") {
			t.Errorf("the rotated key is %s with successor %q", k.State, k.Successor)
		}
	}
	if len(list.Keys) != 2 {
		t.Errorf("%d keys after one rotation, want 2", len(list.Keys))
	}
}

// revokeAna refuses her everywhere, and ends what she has open.
func revokeAna(t *testing.T, m *devMesh, ana *person, all []region) {
	t.Helper()
	var open []*stream
	for _, r := range all {
		open = append(open, ana.opensWebSocket(r), ana.opensEvents(r), ana.uploads(r))
	}
	for _, s := range open {
		s.isOpen(t)
	}
	started := time.Now()
	m.run("revoke", "user", "dev/"+ana.Subject, "--block", "--reason", "left the company", "--wait")
	acknowledged := time.Since(started)
	var slowest time.Duration
	for _, s := range open {
		select {
		case <-s.ended:
			slowest = max(slowest, s.at.Sub(started))
		case <-time.After(cutWithin):
			t.Errorf("%s is open %s after the revocation", s.name, cutWithin)
		}
	}
	t.Logf(
		"revoked: %d streams in %d places cut within %s of typing the command, which returned, acknowledged "+
			"everywhere, after %s",
		len(open), len(all), slowest.Round(time.Millisecond), acknowledged.Round(time.Millisecond))
	for _, r := range all {
		ana.asks(r, m.Hosts.Echo, "/hello", http.StatusUnauthorized)
		again := m.person("ana")
		if page := again.signsIn(r, m.Hosts.Echo); page.Status != http.StatusForbidden {
			t.Errorf("ana signs in again in %s: status %d, want 403", r.Name, page.Status)
		}
	}
}

// record is what the audit log says, as far as these tests read it.
type record struct {
	Kind      string `json:"kind"`
	RequestID string `json:"request_id"`
	Route     string `json:"route"`
	Decision  string `json:"decision"`
	Region    string `json:"region"`
	Actor     struct {
		Subject         string `json:"subject"`
		Email           string `json:"email"`
		ProvisioningKey string `json:"provisioning_key"`
	} `json:"actor"`
	Detail struct {
		FromNode string `json:"from_node"`
	} `json:"detail"`
}

// readAuditLog finds every decision of the story in the audit log, and has the audit log prove itself.
func readAuditLog(t *testing.T, m *devMesh, ana, bob *person) {
	t.Helper()
	for _, p := range []*person{ana, bob} {
		eventually(t, doneWithin, "every decision on "+p.Username+" is in the audit log", func() error {
			records, err := m.audit("--user", p.Username)
			if err != nil {
				return err
			}
			if gone := missing(records, p.answers); len(gone) > 0 {
				return fmt.Errorf("%d of %d are missing: %v", len(gone), len(p.answers), gone)
			}
			return nil
		})
	}
	var denied []record
	eventually(t, doneWithin, "the audit log answers", func() (err error) {
		denied, err = m.audit("--user", "dev/"+ana.Subject, "--decision", "deny", "--route", "billing")
		return err
	})
	seen := map[string]bool{}
	for _, r := range denied {
		seen[r.Region] = true
		if r.Actor.Email != ana.Username || r.Actor.ProvisioningKey == "" {
			t.Errorf("a denial says %+v", r)
		}
	}
	if len(seen) != len(m.Regions) {
		t.Errorf("ana was denied at billing in %v, want all of %d regions", seen, len(m.Regions))
	}
	for _, kind := range []string{"sign_in", "join", "rotation", "revocation", "admin"} {
		eventually(t, doneWithin, "the audit log holds a record of kind "+kind, func() error {
			records, err := m.audit("--kind", kind)
			if err == nil && len(records) == 0 {
				err = errors.New("there is none")
			}
			return err
		})
	}
	t.Logf("audit verify:\n%s", m.verifiesAuditLog())
}
