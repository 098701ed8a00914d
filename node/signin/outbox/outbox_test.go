package outbox_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const secret = "a-secret-refresh-token"

var errNoLeader = fault.New(fault.Unavailable, "no leader")

// fakeLeader counts the requests that it accepts. The keys are "in ID" for a sign-in, "out ID" for a
// sign-out, "renew ID", "consent ID" and "logout URI".
type fakeLeader struct {
	mu       sync.Mutex
	refuse   func(request string) error
	accepted map[string]int
}

func (l *fakeLeader) handle(request string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.refuse(request); err != nil {
		return err
	}
	l.accepted[request]++
	return nil
}

func (l *fakeLeader) respondWith(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refuse = func(string) error { return err }
}

func (l *fakeLeader) EndSession(_ context.Context, id, _, _ string) error {
	return l.handle("out " + id)
}

func (l *fakeLeader) KeepSignIn(_ context.Context, in *iapmeshv1.SignIn) error {
	return l.handle("in " + in.SessionId)
}

func (l *fakeLeader) EndConsent(_ context.Context, req *iapmeshv1.EndConsentRequest) error {
	return l.handle("consent " + req.Id)
}

func (l *fakeLeader) RenewSession(_ context.Context, id, _, got string) (*iapmeshv1.RenewSessionResponse, error) {
	err := l.handle("renew " + id)
	if err == nil && got != secret {
		err = fault.New(fault.Unauthenticated, "wrong secret")
	}
	return &iapmeshv1.RenewSessionResponse{}, err
}

func (l *fakeLeader) ServeProvider(
	_ context.Context, req *iapmeshv1.ServeProviderRequest,
) (*iapmeshv1.ServeProviderResponse, error) {
	return &iapmeshv1.ServeProviderResponse{Status: 200}, l.handle("logout " + req.Uri)
}

// proxy is a test fixture: an outbox with a fake leader that is unavailable at first.
type proxy struct {
	*outbox.Outbox
	t      *testing.T
	cfg    outbox.Config
	leader *fakeLeader
}

// withProxy runs a test in virtual time. The outbox stays in memory until the test calls useDisk.
func withProxy(t *testing.T, test func(t *testing.T, p *proxy)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		p := &proxy{t: t, leader: &fakeLeader{accepted: map[string]int{}}}
		p.leader.respondWith(errNoLeader)
		p.cfg = outbox.Config{Leader: p.leader, Consents: p.leader}
		p.restart()
		test(t, p)
	})
}

func (p *proxy) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

func (p *proxy) useDisk() {
	dir := p.t.TempDir()
	sealer, err := seal.Create(p.t.Context(), dir, []string{seal.KeyFileURL("disk.key")})
	p.must(err)
	p.cfg.Dir, p.cfg.Sealer = filepath.Join(dir, "outbox"), sealer
	p.restart()
}

func (p *proxy) restart() {
	var err error
	p.Outbox, err = outbox.Open(p.cfg)
	p.must(err)
}

func (p *proxy) runFor(d time.Duration) {
	ctx, cancel := context.WithTimeout(p.t.Context(), d)
	defer cancel()
	p.Drain(ctx)
}

func (p *proxy) signIn(id string) error {
	return p.SignIn(p.t.Context(), &iapmeshv1.SignIn{SessionId: id, RefreshToken: secret})
}

func (p *proxy) signOut(id string, want outbox.Result) {
	p.t.Helper()
	if got := p.SignOut(p.t.Context(), id, "dev/ana", secret); got != want {
		p.t.Errorf("SignOut(%s) = %d, want %d", id, got, want)
	}
}

func (p *proxy) refuses(id string) bool { return p.Check(&session.Session{ID: id}) != nil }

func (p *proxy) files() []string {
	files, err := filepath.Glob(filepath.Join(p.cfg.Dir, "*"))
	p.must(err)
	return files
}

func (p *proxy) wantAccepted(times int, requests ...string) {
	p.t.Helper()
	for _, request := range requests {
		if got := p.leader.accepted[request]; got != times {
			p.t.Errorf("the leader accepted %q %d times, want %d", request, got, times)
		}
	}
}

func TestEntriesAreEncryptedAndSurviveRestart(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		p.useDisk()
		p.must(p.signIn("a"))
		p.signOut("b", outbox.Queued)
		p.signOut("b", outbox.Queued)
		p.SignOutUnverified(t.Context(), "c", "host", secret)
		p.SignOutUnverified(t.Context(), "forged", "host", "guess")
		p.EndConsent(t.Context(), &iapmeshv1.EndConsentRequest{Id: "d"}, true)
		p.RetryLogout(t.Context(), &iapmeshv1.ServeProviderRequest{Uri: "e", Body: []byte(secret)})

		for _, file := range p.files() {
			if data, err := os.ReadFile(file); err != nil || bytes.Contains(data, []byte(secret)) {
				t.Errorf("outbox file %s is unreadable or contains the secret in plain text (read error: %v), want it encrypted",
					file, err)
			}
		}

		p.restart()
		if !p.refuses("b") || p.refuses("forged") {
			t.Error("after a restart, want the signed-out session b refused and the session with the forged sign-out accepted")
		}

		for _, kind := range fault.Kinds() {
			if kind != fault.NotFound && kind != fault.Unauthenticated { // these two kinds are final answers to some requests
				p.leader.respondWith(fault.New(kind, "not now"))
				p.runFor(time.Minute)
			}
		}

		p.leader.respondWith(nil)
		p.runFor(time.Minute)
		p.wantAccepted(1, "in a", "out b", "out c", "consent d", "logout e")
		p.wantAccepted(0, "out forged")
		if files := p.files(); len(files) > 0 || p.refuses("b") {
			t.Errorf("files after delivery = %v, want none, and session b no longer refused by the outbox", files)
		}
	})
}

func TestFullOutboxRefusesOnlySignIns(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		for i := range 1001 { // logout requests from unauthenticated callers must not use up the capacity for sign-ins
			p.RetryLogout(t.Context(), &iapmeshv1.ServeProviderRequest{Uri: strconv.Itoa(i)})
		}
		for i := range 10_000 {
			p.must(p.signIn(strconv.Itoa(i)))
		}

		if err := p.signIn("refused"); !errors.Is(err, outbox.ErrFull) {
			t.Errorf("SignIn with a full outbox: got error %v, want ErrFull", err)
		}
		p.signOut("a", outbox.Queued)

		p.leader.refuse = func(request string) error {
			if request[:2] == "in" {
				return fault.New(fault.Exhausted, "rate limit")
			}
			return nil
		}
		p.runFor(time.Millisecond)
		p.wantAccepted(1, "out a", "logout 999")

		p.leader.respondWith(nil)
		p.runFor(time.Minute)
		p.wantAccepted(1, "in 0", "in 9999")
		p.wantAccepted(0, "in refused", "logout 1000")
		p.must(p.signIn("next"))
	})
}

func TestRejectedEntriesDoNotBlockOthersAndExpire(t *testing.T) {
	for kind, life := range map[fault.Kind]time.Duration{fault.Invalid: time.Hour, fault.Denied: 12 * time.Hour} {
		withProxy(t, func(t *testing.T, p *proxy) {
			for i := range 10 {
				p.signOut(strconv.Itoa(i), outbox.Queued)
			}
			p.signOut("good", outbox.Queued)
			p.leader.refuse = func(request string) error {
				if request == "out good" {
					return nil
				}
				return fault.New(kind, "never")
			}

			p.runFor(time.Millisecond)
			p.wantAccepted(1, "out good")

			p.runFor(life)
			if !p.refuses("0") {
				t.Errorf("an entry that the leader rejects as %s was dropped within %s, want it still pending", kind, life)
			}

			p.runFor(10 * time.Minute)
			if p.refuses("0") {
				t.Errorf("an entry that the leader rejects as %s is still pending 10 minutes after its lifetime of %s, want it dropped",
					kind, life)
			}
		})
	}
}

func TestDamagedFilesDoNotAffectIntactEntries(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		p.useDisk()
		p.signOut("damaged", outbox.Queued)
		p.must(os.Truncate(p.files()[0], 50))
		p.must(os.WriteFile(filepath.Join(p.cfg.Dir, ".A.sealed-123"), []byte("torn"), 0o600))
		p.signOut("intact", outbox.Queued)

		p.restart()
		if files := p.files(); len(files) != 1 || !p.refuses("intact") {
			t.Errorf("files after a restart = %v, want only the intact entry, with its session still refused", files)
		}
	})
}

func TestOutboxToleratesFailingDiskAndRecovers(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		p.useDisk()
		p.must(os.Remove(p.cfg.Dir))

		p.leader.respondWith(nil)
		p.must(p.signIn("direct"))
		p.wantAccepted(1, "in direct")

		p.leader.respondWith(errNoLeader)
		if p.signIn("lost") == nil {
			t.Error("SignIn succeeded with neither a disk nor a leader, want an error")
		}
		p.signOut("a", outbox.Unsaved)
		if !p.refuses("a") {
			t.Error("a session whose sign-out could not be saved is accepted, want it refused")
		}

		p.must(os.Mkdir(p.cfg.Dir, 0o700))
		p.runFor(time.Minute)
		p.restart()
		if !p.refuses("a") {
			t.Error("the sign-out was not saved when the disk recovered")
		}
	})
}

func TestSignOutAlsoEndsPendingSignInsOfSameBrowser(t *testing.T) {
	withProxy(t, func(_ *testing.T, p *proxy) {
		first, stranger := sessionid.Next(""), sessionid.Next("")
		second := sessionid.Next(first)
		p.must(errors.Join(p.signIn(second), p.signIn(stranger)))

		p.leader.respondWith(nil)
		p.signOut(first, outbox.Delivered)
		p.wantAccepted(1, "out "+first, "out "+second)
		p.wantAccepted(0, "out "+stranger)
	})
}

func TestUsersDisconnectOnlyTheirOwnClients(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		s := &session.Session{ID: "session", Consent: "mcp-1", Identity: identity.Identity{Subject: "dev/ana"}}
		for _, id := range []string{s.ID, s.Consent} {
			p.EndConsent(t.Context(), &iapmeshv1.EndConsentRequest{Subject: "dev/mallory", Id: id}, false)
		}
		p.must(p.Check(s))

		p.EndConsent(t.Context(), &iapmeshv1.EndConsentRequest{Subject: "dev/ana", Id: s.Consent}, false)
		if p.Check(s) == nil || p.refuses(s.ID) {
			t.Error("after the user ended the consent, want the MCP client refused and the user's own session still accepted")
		}
	})
}

func TestRunDeliversPendingEntriesAtShutdown(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		p.must(p.signIn("a"))
		p.leader.respondWith(nil)

		stopped, stop := context.WithCancel(t.Context())
		stop()
		p.must(p.Run(stopped))
		p.wantAccepted(1, "in a")
	})
}

func TestCheckDoesNotAllocate(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		s := &session.Session{ID: sessionid.Next("")}
		if n := testing.AllocsPerRun(100, func() { _ = p.Check(s) }); n > 0 {
			t.Errorf("Check makes %g allocations per request, want 0", n)
		}
	})
}

func TestOutboxWarnsOnlyAboutLongPendingEntries(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		const warning = `level=WARN msg="the leader has not accepted an outbox entry yet"`
		var log strings.Builder
		p.cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
		p.restart()
		p.signOut("a", outbox.Queued)

		p.runFor(30 * time.Second)
		if strings.Contains(log.String(), warning) {
			t.Errorf("log has a warning about the pending entry within 30s, want none yet:\n%s", &log)
		}

		p.runFor(3 * time.Minute)
		if !strings.Contains(log.String(), warning) {
			t.Errorf("log has no warning about the pending entry after 3 minutes, want one:\n%s", &log)
		}
	})
}

func TestDrainLogsNumberOfUndeliveredEntries(t *testing.T) {
	withProxy(t, func(t *testing.T, p *proxy) {
		var log strings.Builder
		p.cfg.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelError}))
		p.restart()
		p.signOut("a", outbox.Queued)

		p.runFor(time.Minute)
		if !strings.Contains(log.String(), "entries=1") {
			t.Errorf("error log = %q, want it to report entries=1", log.String())
		}
	})
}
