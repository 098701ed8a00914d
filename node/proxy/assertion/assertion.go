// Package assertion tells applications who the user is. It signs the ES256 JWT that is forwarded to the
// application with each request, and publishes the keys with which applications verify it.
//
// Each combination of region and route selector has its own key, which only the nodes in its recipient group
// can decrypt. An application sees only the keys of nodes that serve its own host, so a node that joined for
// one application cannot sign for another. A token is reused for 60% of its lifetime, but never after its key
// has changed state.
//
// Authorization is handled by package policy, and the other request headers by node/proxy.
package assertion

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// Header is the request header that carries the assertion to every application. A route may configure
// additional headers.
const Header = "X-Iapmesh-Jwt-Assertion"

// reuseFor is how long a token is reused. The remaining 40% of its lifetime allows for clock skew at the
// application.
const reuseFor = keyring.AssertionTokenLife * 6 / 10

// maxLine is the longest header line that many applications accept. It is the default limit in nginx, Apache
// and gunicorn.
const maxLine = 8 << 10

// Subject is the user that an assertion describes. The Issuer retains Identity and never modifies it.
type Subject struct {
	Identity *identity.Identity
	Session  string // the sid claim; empty if the caller has no session
	// Until is the earliest expiry of the temporary groups that are reported to the application, or zero if
	// there are none. No token is valid beyond it.
	Until time.Time
}

// Config configures an Issuer. Node and Secrets are required.
type Config struct {
	Node       string // this node's ID
	Secrets    Secrets
	Now        func() time.Time      // default time.Now
	Logger     *slog.Logger          // if nil, logs are discarded
	Registerer prometheus.Registerer // if nil, metrics are not registered
	CacheSize  int                   // number of tokens; default 16,384
}

// Secrets decrypts the secrets that are encrypted for this node. It is implemented by seal.Member.
type Secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// Issuer issues assertions. It is lock-free and safe for concurrent use.
type Issuer struct {
	cfg     Config
	key     signer
	cache   *cache
	metrics *metrics
}

// NewIssuer returns an Issuer.
func NewIssuer(cfg Config) *Issuer {
	fallback.Clock(&cfg.Now)
	fallback.Logger(&cfg.Logger)
	return &Issuer{
		cfg: cfg, key: signer{node: cfg.Node, secrets: cfg.Secrets}, cache: newCache(cfg.CacheSize),
		metrics: newMetrics(cfg.Registerer),
	}
}

// Assertion is a signed token that identifies a user to an application.
type Assertion struct {
	Token  string
	Groups []string // groups listed in the token; must not be modified
}

type claims struct {
	Issuer   string   `json:"iss"`
	Audience string   `json:"aud"`
	Subject  string   `json:"sub"`
	Email    string   `json:"email,omitempty"`
	Name     string   `json:"name,omitempty"`
	Username string   `json:"preferred_username,omitempty"`
	Groups   []string `json:"groups"` // encoded as [] if empty, never as null
	Partial  bool     `json:"groups_incomplete,omitempty"`
	Session  string   `json:"sid,omitempty"`
	ID       string   `json:"jti"`
	IssuedAt int64    `json:"iat"`
	Expires  int64    `json:"exp"`

	ACR    string  `json:"acr,omitempty"` // a string, as in OpenID Connect; space-separated if several
	Device *Device `json:"device,omitempty"`
}

// Device describes a managed device to applications.
type Device struct {
	Authority string `json:"authority"`
	ID        string `json:"id"`
	Serial    string `json:"serial"`
}

// DeviceOf returns the user's managed device, or nil if the user has not presented one.
func DeviceOf(who *identity.Identity) *Device {
	if who.Device == nil {
		return nil
	}
	return &Device{Authority: who.Device.Authority, ID: who.Device.ID, Serial: who.Device.Serial}
}

// For returns the assertion for a request to host (lowercase, without a port) on a route. It returns
// Unavailable if the view has no signing key for this node, or if the node cannot decrypt the key.
func (i *Issuer) For(view *state.View, s Subject, route *resource.Route, host string) (Assertion, error) {
	settings := view.Config.Settings
	if settings == nil || settings.Issuer == "" {
		return Assertion{}, fault.New(fault.Unavailable, "assertion: no Settings with an issuer are applied yet "+
			"(iapmesh apply)")
	}
	key := i.key.load(view)
	if key.err != nil {
		return Assertion{}, key.err
	}

	group := cmp.Or(route.Assertion.RecipientGroup, host)
	now := i.cfg.Now().Round(0) // use wall time, as applications do; the clock may be stepped
	want := issued{subject: s, group: group, issuer: settings.Issuer, kid: key.kid,
		names: naming{groups: route.Assertion.Groups}}
	if want.names.groups != "all" && want.names.groups != "none" {
		want.names = naming{route: route.Name, policies: view.Config.Policy.Digest()}
	}
	want.names.bare = route.Assertion.BareGroups
	want.username, _ = view.Config.UsernameAt(route, s.Identity)
	want.hash = i.cache.hash(&want)
	if have := i.cache.get(&want, now); have != nil {
		i.metrics.hits.Inc()
		return have.result, nil
	}

	i.metrics.misses.Inc()
	fresh := want // copy so that want does not escape to the heap on a cache hit
	fresh.result.Groups = view.Config.Asserted(route, slices.Concat(s.Identity.Groups, s.Identity.Temporary))
	if want.names.bare {
		fresh.result.Groups = bareGroups(s.Identity.Provider(), fresh.result.Groups)
	}

	var err error
	if fresh.result.Token, err = key.sign(&fresh, now); err != nil {
		return Assertion{}, err
	}
	if len(Header+": "+fresh.result.Token) > maxLine {
		i.cfg.Logger.Warn("the assertion header exceeds 8 KiB, which nginx and other servers reject: set the "+
			"route's assertion.groups to matched or none", "route", route.Name, "subject", s.Identity.Subject,
			"groups", len(fresh.result.Groups))
	}

	fresh.until = now.Add(reuseFor)
	i.cache.put(&fresh, now)
	return fresh.result, nil
}

func (k *activeKey) sign(want *issued, now time.Time) (string, error) {
	who := want.subject.Identity
	now = now.Truncate(time.Second)
	c := claims{
		Issuer: want.issuer, Audience: want.group, Subject: who.Subject, Email: who.Email, Name: who.Name,
		Username: want.username, Groups: want.result.Groups,
		Partial: len(want.result.Groups) < len(who.Groups)+len(who.Temporary) || who.GroupsUnknown ||
			who.GroupsAmong != "",
		Session: want.subject.Session, ID: rand.Text(), IssuedAt: now.Unix(),
		Expires: now.Add(keyring.AssertionTokenLife).Unix(),
		ACR:     strings.Join(who.ACR, " "), Device: DeviceOf(who),
	}
	if until := want.subject.Until; !until.IsZero() {
		c.Expires = min(c.Expires, until.Unix())
	}
	if c.Groups == nil {
		c.Groups = []string{}
	}

	payload, err := json.Marshal(c)
	if err != nil {
		return "", fault.New(fault.Internal, "encode an assertion: %w", err)
	}
	signed, err := k.signer.Sign(payload)
	if err != nil {
		return "", fault.New(fault.Internal, "sign an assertion by key %s: %w", k.kid, err)
	}
	token, err := signed.CompactSerialize()
	if err != nil {
		return "", fault.New(fault.Internal, "sign an assertion by key %s: %w", k.kid, err)
	}
	return token, nil
}

// same reports whether two identities produce the same claims.
func same(a, b *identity.Identity) bool {
	return a == b || a.Subject == b.Subject && a.Email == b.Email && a.Name == b.Name &&
		slices.Equal(a.Groups, b.Groups) && slices.Equal(a.Temporary, b.Temporary) &&
		a.GroupsUnknown == b.GroupsUnknown && a.GroupsAmong == b.GroupsAmong && slices.Equal(a.ACR, b.ACR) &&
		sameDevice(a.Device, b.Device)
}

func sameDevice(a, b *identity.Device) bool {
	return a == b || a != nil && b != nil && a.Authority == b.Authority && a.ID == b.ID && a.Serial == b.Serial
}

func newSigner(private any, kid string) (jose.Signer, error) {
	return jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: private, KeyID: kid}},
		(&jose.SignerOptions{}).WithType("JWT"))
}

// hostOf splits a Host header into the lowercase host and the port.
func hostOf(header string) (host, port string) {
	host, port, _ = strings.Cut(strings.ToLower(header), ":")
	return host, port
}
