// Package acme obtains, renews and serves the TLS certificates that users see. Manager runs on the leader and
// talks to the CA. Served runs on every proxy, where it serves the certificates and answers the CA's
// challenges.
//
// Only the leader contacts the CA and writes ACME data. All data is stored encrypted in the replicated state,
// as secrets whose names start with "acme:". Only control nodes can decrypt the account key. Proxies answer
// challenges from their own view, so the CA is asked to validate a challenge only after all live nodes have
// received it.
//
// Secrets are written by node/control/secrets, and certificates from local files are handled by node/proxy.
// See docs/decisions/0045 for the rationale.
//
// Restoring into a running mesh does not restore certificates, so the leader obtains missing ones again.
package acme

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/caddyserver/certmagic"
	"go.uber.org/zap"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	lookEach = time.Second // how often to check whether this node is the leader

	// shortestPause and longestPause limit the backoff after a failure.
	shortestPause, longestPause = time.Minute, 6 * time.Hour
)

// renewEach is how often to check whether a certificate is due for renewal. Tests shorten it.
var renewEach = time.Minute

// views provides the node's view and signals changes to it. It is implemented by state.Source.
type views interface {
	Load() *state.View
	Changed() <-chan struct{}
}

// opener decrypts a recipient group's secrets. It is implemented by seal.Member.
type opener interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// writer modifies secrets in the replicated state. It is implemented by secrets.Service.
type writer interface {
	// CatchUp waits until this node's view includes everything that has been committed. It fails unless this
	// node is the leader.
	CatchUp(ctx context.Context) error
	// PutACME stores a secret, and returns once this node's view has it. If everywhere is true, it waits until
	// all live nodes have it.
	PutACME(ctx context.Context, group, name string, value []byte, everywhere bool) error
	DeleteACME(ctx context.Context, group string, names []string) error
}

// Config configures a Manager. Fields are required unless their comment says otherwise.
type Config struct {
	Leading func() (store.Term, time.Time) // returns this node's term as leader, or 0
	Views   views
	Opener  opener
	Writer  writer
	DNS     DNS // if zero, the CA validates hosts at the proxies instead
	// Record writes an audit record for a host's new certificate.
	Record func(ctx context.Context, host string)
	Logger *slog.Logger
}

// Manager obtains and renews certificates while its node is the leader.
type Manager struct {
	cfg     Config
	pause   time.Duration // minimum backoff after a failure
	mu      sync.Mutex
	failing map[string]*iapmeshv1.Warning // by host; guarded by mu
}

// New returns a Manager.
func New(cfg Config) *Manager {
	return &Manager{cfg: cfg, pause: shortestPause, failing: map[string]*iapmeshv1.Warning{}}
}

// Warnings returns a mesh status warning for each host whose certificate cannot be obtained or renewed.
func (m *Manager) Warnings() []*iapmeshv1.Warning {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Collect(maps.Values(m.failing))
}

// work specifies which certificates to manage, and with which settings. The zero value means that there is
// nothing to manage.
type work struct {
	term     store.Term
	group    uint32 // version of the proxies' key; a change may require new certificates
	settings resource.ACME
	hosts    []string
	hmacKey  []byte // encrypted external account key; a change triggers an immediate retry
}

// due returns the work that this node should be doing now.
func (m *Manager) due() work {
	term, _ := m.cfg.Leading()
	v := m.cfg.Views.Load()
	if term == 0 || v == nil || v.Config == nil || v.Config.Settings == nil || v.Config.Settings.ACME == nil {
		return work{}
	}

	group := v.Keyring.Groups[keyring.GroupProxies]
	if group == nil || reencrypting(v, group) {
		return work{}
	}

	w := work{term: term, group: group.Version, settings: *v.Config.Settings.ACME,
		hosts: m.Wanted(v.Config)}
	name := keyring.UserSecret(w.settings.ExternalAccount.HMACKey.Secret)
	if secret := v.Keyring.Secrets[keyring.GroupProxies+"/"+name]; secret != nil {
		w.hmacKey = secret.Ciphertext
	}
	return w
}

// Wanted returns the sorted hosts for which the leader obtains certificates under a configuration.
func (m *Manager) Wanted(c *resource.Configuration) []string {
	if c.Settings == nil || c.Settings.ACME == nil {
		return nil
	}

	hosts := c.ACMEHosts(m.cfg.DNS.On())
	if c.Settings.ACME.DirectoryURL != "" {
		return hosts
	}
	// Public CAs do not issue for names such as app.localhost.
	return slices.DeleteFunc(hosts, func(h string) bool { return !certmagic.SubjectQualifiesForPublicCert(h) })
}

// reencrypting reports whether the leader still has to re-encrypt certificates with the proxies' new key.
// certmagic must not start before that is done: it reads the certificates' metadata at startup, and
// re-encryption is the step that deletes the metadata of the certificates that must be replaced.
func reencrypting(v *state.View, proxies *keyring.RecipientGroup) bool {
	if len(proxies.EarlierKeys) == 0 {
		return false
	}
	for _, s := range v.Keyring.Secrets {
		if s.RecipientGroup == proxies.Name && s.Version != proxies.Version &&
			strings.HasPrefix(s.Name, keyring.SecretACME) {
			return true
		}
	}
	return false
}

// Run obtains and renews certificates until ctx is canceled. It restarts certmagic whenever the hosts or the
// settings change.
func (m *Manager) Run(ctx context.Context) error {
	var now work
	stop := func() {}
	defer func() { stop() }()
	for range wait.ChangesAndTicks(ctx, m.cfg.Views.Changed, lookEach) {
		if next := m.due(); !reflect.DeepEqual(next, now) {
			stop()
			m.mu.Lock()
			clear(m.failing)
			m.mu.Unlock()
			now, stop = next, m.start(ctx, next)
		}
	}
	return nil
}

// start runs certmagic for the hosts in w until stop is called.
func (m *Manager) start(ctx context.Context, w work) (stop func()) {
	if w.term == 0 {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for began := time.Now(); ctx.Err() == nil; {
			err := m.manage(ctx, w)
			if err == nil {
				return
			}

			next := m.backoff(began)
			for _, host := range w.hosts {
				m.warn(ctx, host, failure{Since: began, Reason: describe(err)}, next)
			}
			_ = wait.Sleep(ctx, time.Until(next))
		}
	}()
	return func() {
		cancel()
		<-ended
	}
}

// backoff returns when to retry work that has been failing since the given time. The delay is half the time
// since then, within the backoff limits.
func (m *Manager) backoff(since time.Time) time.Time {
	return time.Now().Add(min(max(time.Since(since)/2, m.pause), longestPause))
}

func (m *Manager) manage(ctx context.Context, w work) error {
	if err := m.cfg.Writer.CatchUp(ctx); err != nil {
		return err
	}

	l, err := occupyPort(ctx)
	if err != nil {
		return err
	}
	defer l.Close()
	port := l.Addr().(*net.TCPAddr).Port

	files := &storage{Config: m.cfg, group: w.group, locks: map[string]chan struct{}{}}
	var config *certmagic.Config
	cache := certmagic.NewCache(certmagic.CacheOptions{
		GetConfigForCert:   func(certmagic.Certificate) (*certmagic.Config, error) { return config, nil },
		RenewCheckInterval: renewEach, Logger: zap.NewNop(),
	})
	// Call Stop in a goroutine: it waits for the CA's responses for all certificates and cannot be canceled.
	defer func() { go cache.Stop() }()

	// The cache only refreshes the CA's renewal information (ARI, RFC 9773). It must not renew certificates,
	// because certmagic's retries exceed the CA's limit of failed validations.
	config = newConfig(cache, files, func(_ context.Context, event string, _ map[string]any) error {
		if event == "cert_obtaining" {
			return certmagic.ErrNoRetry{Err: errPostponed}
		}
		return nil
	})
	issuer := m.issuer(config, w.settings, port)
	config.Issuers = []certmagic.Issuer{issuer}

	outgoing, err := files.tidy(ctx, issuer.IssuerKey(), w.hosts)
	if err != nil {
		return err
	}

	for _, host := range w.hosts {
		r := &renewer{manager: m, host: host, files: files, cache: cache, issuer: issuer, outgoing: outgoing}
		// These goroutines are not awaited either, because they clean up at the CA and in DNS even after ctx is
		// canceled.
		go r.run(ctx)
	}
	<-ctx.Done()
	return nil
}

// eventHandler receives certmagic's events. An error for "cert_obtaining" stops the order before it starts.
type eventHandler = func(ctx context.Context, event string, data map[string]any) error

// newConfig returns a configuration without an issuer.
func newConfig(cache *certmagic.Cache, files certmagic.Storage, onEvent eventHandler) *certmagic.Config {
	return certmagic.New(cache, certmagic.Config{Storage: files, DisableStorageCheck: true,
		Issuers: []certmagic.Issuer{}, // nil would create one from certmagic's global defaults
		OCSP:    certmagic.OCSPConfig{DisableStapling: true}, OnEvent: onEvent, Logger: zap.NewNop()})
}

// occupyPort listens on an unused port, which is then given to certmagic as its challenge port. certmagic
// skips a port that is already in use, so it does not answer challenges itself and leaves them to the
// proxies.
func occupyPort(ctx context.Context) (net.Listener, error) {
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, fault.New(fault.Unavailable, "listen for certmagic: %w", err)
	}
	go func() {
		for {
			c, err := l.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if err == nil {
				c.Close()
			}
		}
	}()
	return l, nil
}

func (m *Manager) succeeded(host string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.failing, host)
}

// warn reports in the mesh status and the log why host has no new certificate, and when the next attempt is.
func (m *Manager) warn(ctx context.Context, host string, f failure, next time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if ctx.Err() != nil { // leadership or the settings have changed
		return
	}

	// Allocate a new warning, because a status may still refer to the previous warning.
	m.failing[host] = &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE, Subject: host,
		Since: timestamppb.New(f.Since),
		Text: fmt.Sprintf("cannot obtain a certificate for %s; the leader will retry at %s: %s", host,
			phrase.Time(next), f.cause())}
	m.cfg.Logger.Warn("cannot obtain an ACME certificate; the leader will retry", "host", host,
		"retry_at", phrase.Time(next), "error", f.cause())
}

// secretOf returns the name of the secret that stores a certmagic file.
func secretOf(key string) string { return keyring.SecretACME + strings.ReplaceAll(key, "/", ":") }

// keyOf returns the certmagic key of the file stored in a secret. ours is false if the secret is not a
// certmagic file. The mapping is reversible because certmagic keys contain no colons.
func keyOf(secret string) (key string, ours bool) {
	key, ours = strings.CutPrefix(secret, keyring.SecretACME)
	return strings.ReplaceAll(key, ":", "/"), ours
}

// groupOf returns the recipient group that may read a certmagic file.
func groupOf(key string) string {
	if isChallenge(key) || strings.HasPrefix(key, "certificates/") &&
		(strings.HasSuffix(key, ".crt") || strings.HasSuffix(key, ".key")) {
		return keyring.GroupProxies
	}
	return keyring.GroupControl
}

// isChallenge reports whether a certmagic file holds the response to a challenge.
func isChallenge(key string) bool { return strings.Contains(key, "/challenge_tokens/") }
