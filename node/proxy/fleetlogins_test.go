package proxy_test

import (
	"bufio"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	loginprobe "github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// sshFleet is a fleet route with one SSH server, which stands in for both web-1 and web-2 and answers login
// probes. Its gateway reports whichever result the test specifies for a user's login.
type sshFleet struct {
	fleetMesh
	trustsCA    atomic.Bool
	clockOffset atomic.Int64
	hostKey     string
}

func newSSHFleet(t *testing.T, names ...string) *sshFleet {
	t.Helper()
	signer := must.Get(ssh.NewSignerFromKey(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))))
	cert := &ssh.Certificate{Key: signer.PublicKey(), CertType: ssh.HostCert, ValidBefore: ssh.CertTimeInfinity,
		ValidPrincipals: []string{"web-1.localhost", "web-2.localhost"}}
	if err := cert.SignCert(rand.Reader, signer); err != nil {
		t.Fatal(err)
	}

	f := new(sshFleet)
	server := &ssh.ServerConfig{PublicKeyCallback: func(c ssh.ConnMetadata, _ ssh.PublicKey) (*ssh.Permissions, error) {
		if !f.trustsCA.Load() || c.User() == "missing" {
			return nil, errors.New("unknown CA")
		}
		return new(ssh.Permissions), nil
	}}
	server.AddHostKey(must.Get(ssh.NewCertSigner(cert, signer)))

	mesh := newTestMesh(t, options{now: func() time.Time { return time.Now().Add(time.Duration(f.clockOffset.Load())) }})
	f.tcpMesh = tcpMesh{mesh, listenTCP(t, func(c net.Conn) {
		if conn, _, _, err := ssh.NewServerConn(c, server); err == nil {
			_ = conn.Wait()
		}
	})}
	mesh.commit(func(c *keyring.Contents) {
		const group = "assert/eu-west/_"
		c.SigningKeys["ca"] = &keyring.SigningKey{KID: "ca", Kind: keyring.SigningSSH, Region: "eu-west",
			State: keyring.SigningActive}
		c.Secrets = map[string]*keyring.Secret{group + "/ca": {RecipientGroup: group, Name: "ca",
			Ciphertext: make([]byte, ed25519.SeedSize)}}
	})

	f.hostKey = strings.TrimSpace(string(ssh.MarshalAuthorizedKey(signer.PublicKey())))
	f.setServers(names...)
	mesh.proxy.SetGateway("ssh", reportingGateway)
	mesh.run(mesh.proxy.RunLogins)
	return f
}

func (f *sshFleet) setServers(names ...string) {
	routes := fleetYAML
	for _, name := range names {
		routes += fmt.Sprintf("- {server: %q, url: 'ssh://%s.localhost:%s', host_key: %q}\n", name, name, f.port,
			f.hostKey)
	}
	f.apply(settingsYAML + routes)
}

func reportingGateway(s *gateway.Stream) error {
	line, _ := bufio.NewReader(s.Client).ReadString('\n')
	account, result, _ := strings.Cut(strings.TrimSpace(line), " ")
	switch result {
	case "works":
		s.LoggedIn(account, "")
	case "is refused":
		s.LoginFailed(account, "", loginprobe.BansAddress)
	default:
		s.LoginFailed(account, "", loginprobe.Harmless)
	}
	_, err := io.WriteString(s.Client, "done\n")
	return err
}

func (f *sshFleet) login(t *testing.T, server, accountAndResult string) {
	t.Helper()
	ws, refusal := f.open(server, f.ana(), accountAndResult)
	if ws == nil {
		t.Fatalf("the proxy refused the tunnel with the code %s", refusal)
	}
	defer ws.CloseNow()
	_, _ = readTunnel(t, ws, "done\n")
}

// awaitProbe waits until a login probe has finished, and returns the host that it probed.
func (f *sshFleet) awaitProbe() (host string) {
	f.t.Helper()
	waittest.Eventually(f.t, "a login probe has finished", func() bool {
		for _, r := range f.awaitRecords(audit.KindDecision, 1) {
			ended := func(o audit.Record) bool { return o.RequestID == r.RequestID }
			if r.Detail[audit.DetailLoginCheck] != "" && slices.ContainsFunc(f.awaitRecords(audit.KindOutcome, 1), ended) {
				host = r.Host
			}
		}
		return host != ""
	})
	return host
}

func (f *sshFleet) warnings() (text string) {
	for _, w := range f.proxy.LoginWarnings() {
		text += w.Text
	}
	return text
}

func TestWarningIsRaisedWhenSSHFleetDoesNotTrustCA(t *testing.T) {
	t.Parallel()
	for probed, names := range map[string][]string{"web-1": {"*"}, "web-2": {"web-1", "web-2"}} {
		f := newSSHFleet(t, names...)

		f.login(t, "web-1", "deploy is refused")
		waittest.Eventually(f.t, "the proxy reports a login warning", func() bool { return f.warnings() != "" })
		if got := f.warnings(); !strings.Contains(got, "server "+probed) || !strings.Contains(got, "ssh-ca fleet") {
			t.Errorf("servers %v: warning = %s, want it to name the server %v and \"ssh-ca fleet\"", names, got, probed)
		}

		f.clockOffset.Store(int64(15 * time.Second))
		failing := f.proxy.FailingUpstreams()
		if len(failing) != 1 || !strings.HasPrefix(failing[0].Err.Error(), wording.LoginFailure) ||
			health.UpstreamCode(failing[0].Err) != diag.WarnUpstreamLogin {
			t.Errorf("servers %v: failing upstreams = %v, want one login failure", names, failing)
		}

		f.login(t, "web-1", "deploy works")
		if got := f.warnings(); got != "" {
			t.Errorf("servers %v: warning after a successful login = %s, want none", names, got)
		}
	}
}

func TestSSHFleetLoginFailureWarnsAfterServersAreReplaced(t *testing.T) {
	t.Parallel()
	f := newSSHFleet(t, "web-1")
	f.login(t, "web-1", "deploy works")

	f.setServers("web-2")
	f.login(t, "web-2", "deploy is refused")

	waittest.Eventually(f.t, "the proxy warns about the server web-2", func() bool { return strings.Contains(f.warnings(), "server web-2") })
}

func TestLoginFailureOnSingleSSHFleetServerRaisesNoWarning(t *testing.T) {
	t.Parallel()
	f := newSSHFleet(t, "*")
	f.trustsCA.Store(true)

	f.login(t, "web-1", "deploy works")
	f.login(t, "web-2", "deploy works")
	f.login(t, "web-2", "deploy is refused")

	if host := f.awaitProbe(); host != "web-1.ssh.example.com" || f.warnings() != "" {
		t.Errorf("the probe went to %s with warnings %q, want web-1.ssh.example.com and no warning", host, f.warnings())
	}
}

func TestSSHFleetProbeSkipsServersWithHostKeyMismatch(t *testing.T) {
	t.Parallel()
	f := newSSHFleet(t, "*")

	f.login(t, "web-typo", "deploy meets another host key")
	f.login(t, "web-2", "deploy is refused")

	if host := f.awaitProbe(); host != "web-2.ssh.example.com" {
		t.Errorf("the probe went to %s, want web-2.ssh.example.com", host)
	}
}

func TestPersonalAccountLoginFailuresWarnOnlyIfSeveralUsersFail(t *testing.T) {
	t.Parallel()
	f := newSSHFleet(t, "*")
	f.login(t, "web-1", "ana works")

	for _, server := range []string{"web-1", "web-2", "web-3"} {
		f.login(t, server, "bob is refused")
	}
	if got := f.warnings(); got != "" {
		t.Errorf("warning after one user's failed logins = %q, want none", got)
	}

	f.login(t, "web-1", "ana is refused")
	if got := f.warnings(); !strings.Contains(got, "personal accounts of several users") {
		t.Errorf("warning after two users' failed logins = %q, want it to mention the personal accounts of several users",
			got)
	}

	f.clockOffset.Store(int64(time.Hour))
	if got := f.warnings(); got != "" {
		t.Errorf("warning an hour later = %q, want none", got)
	}
}

// doctor returns the result of each login that doctor tries, one per line.
func (f *sshFleet) doctor(t *testing.T) (text string) {
	for _, target := range f.proxy.Targets() {
		host, _, _ := strings.Cut(target.Config.URL, ".")
		for account, err := range target.LogIn(t.Context(), "admin/root", patience) {
			text += fmt.Sprintf("%s %s: %T %[3]v\n", host, account, err)
		}
	}
	return text
}

func (f *sshFleet) doctorSays(t *testing.T, want ...string) {
	t.Helper()
	got := f.doctor(t)
	for _, part := range want {
		if !strings.Contains(got, part) || strings.Count(got, "\n") != len(want) {
			t.Errorf("doctor's logins:\n%swant %d results, including %q", got, len(want), part)
		}
	}
}

func TestDoctorLogsInToEachListedFleetServer(t *testing.T) {
	t.Parallel()
	f := newSSHFleet(t, "web-1", "web-2")
	f.doctorSays(t, "ssh://web-1 deploy: *probe.Failure", "ssh://web-2 deploy: *probe.Failure")
	if got := f.warnings(); got != "" {
		t.Errorf("warnings = %q, want none for single servers", got)
	}

	f.trustsCA.Store(true)
	f.clockOffset.Store(int64(20 * time.Minute))
	f.doctorSays(t, "ssh://web-1 deploy: <nil>", "ssh://web-2 deploy: <nil>")

	f.apply(settingsYAML + strings.Replace(fleetYAML, "{accounts: [deploy],", "{accounts: [missing, deploy],", 1) +
		fmt.Sprintf("- {server: web-1, url: 'ssh://web-1.localhost:%s', host_key: %q}\n", f.port, f.hostKey))
	f.doctorSays(t, "ssh://web-1 deploy: <nil>", "ssh://web-1 missing: *probe.Unproved")
}

func TestDoctorSaysWhichFleetServersItDoesNotCheck(t *testing.T) {
	t.Parallel()
	f := newSSHFleet(t, "*")
	f.doctorSays(t, "a template instead of a list")

	f.setServers("web-1", "web-2")
	f.login(t, "web-1", "deploy is refused")
	waittest.Eventually(f.t, "the fleet has a warning", func() bool {
		f.clockOffset.Add(int64(time.Second))
		return f.warnings() != ""
	})
	f.doctorSays(t, "could get the proxy banned")

	var names []string
	for i := range 150 {
		names = append(names, fmt.Sprint("web-", i))
	}
	targets := newSSHFleet(t, names...).proxy.Targets()
	rest := fmt.Sprint(targets[len(targets)-1].LogIn(t.Context(), "", patience))
	if len(targets) != 101 || !strings.Contains(rest, "first 100 of 150") {
		t.Errorf("%d targets, of which the last says %s; want 100 servers and a note about the rest", len(targets), rest)
	}
}
