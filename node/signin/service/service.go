// Package service authenticates services, which are workloads that call applications without a user. Every
// node verifies them against its own view. Handling a request needs neither another node nor the service's
// platform.
//
// A token from a platform (Kubernetes, GitHub, GitLab, SPIFFE or any OpenID Connect issuer) belongs to the
// mesh if it matches a configured Service and its audience is one of the mesh's hosts, or the fixed audience
// that the Service requires. All other tokens belong to applications.
//
// The package maintains these invariants. Before a token's signature is verified, its claims determine only
// whether it is worth verifying. Only tokens that match a Service can make a node fetch keys, and those
// fetches are rate-limited. A token for one host is refused on every other host.
//
// Package policy decides what a service may do, and node/proxy extracts tokens from requests.
package service

import (
	"context"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/tokencache"
	"github.com/iapmesh/iapmesh/node/state"
)

// Call describes the target and the origin of a service's request.
type Call struct {
	Host   string // lowercase, without a port
	Route  *resource.Route
	Source netip.Addr
	Region string // this node's region
}

// ErrNotOurs indicates that a token belongs to the application. An error that wraps it also explains why the
// token matches no service, for use if the request is refused. That explanation never reveals configuration
// values, and is given only for tokens with a valid signature.
var ErrNotOurs = fault.New(fault.Unauthenticated, "the token belongs to no service")

// Views provides the latest view to Run. It is implemented by state.Source.
type Views interface {
	Load() *state.View // returns nil until the first view is available
	Changed() <-chan struct{}
}

// Config configures a Verifier.
type Config struct {
	Views      Views                 // required only by Run
	Logger     *slog.Logger          // if nil, logs are discarded
	Registerer prometheus.Registerer // if nil, no metrics are registered
	Now        func() time.Time      // defaults to time.Now
}

// cacheSize is the number of tokens that each cache holds.
const cacheSize = 1 << 13

// Verifier verifies the tokens and certificates of services. It is safe for concurrent use.
type Verifier struct {
	cfg    Config
	cache  *tokencache.Cache[*proof]
	signed *tokencache.Cache[*session.Session] // tokens signed with service keys; see ByKey
	rules  atomic.Pointer[rules]               // the rules of the most recently used configuration

	asking atomic.Pointer[asking] // the last result of AskForCertificate, or nil

	mu      sync.Mutex
	sources map[string]*source // keyed by their JSON-encoded settings; guarded by mu
}

// New returns a Verifier with the given configuration.
func New(cfg Config) *Verifier {
	fallback.Logger(&cfg.Logger)
	fallback.Clock(&cfg.Now)
	v := &Verifier{cfg: cfg, cache: tokencache.New[*proof](cacheSize),
		signed: tokencache.New[*session.Session](cacheSize), sources: map[string]*source{}}
	v.measure(cfg.Registerer)
	return v
}

// Verify returns the session of the service that a platform's token identifies, if the token is for the
// call's host. It returns ErrNotOurs for an application's token, Unauthenticated for an invalid token that is
// meant for the mesh, and Unavailable if this node lacks the platform's keys. Errors never contain the token.
func (v *Verifier) Verify(
	ctx context.Context, view *state.View, call Call, token string,
) (*session.Session, error) {
	return v.serviceOf(view, call.Host, token, func(r *rules) (*proof, error) { return r.admit(ctx, token) })
}

// serviceOf returns the session of the service that presented a token or certificate for host. It calls admit
// to verify the credential on a cache miss.
func (v *Verifier) serviceOf(
	view *state.View, host, shown string, admit func(*rules) (*proof, error),
) (*session.Session, error) {
	r, now := v.rulesOf(view.Config), v.cfg.Now()
	if len(r.by) == 0 {
		return nil, ErrNotOurs
	}

	e := v.cache.Get(shown)
	if e == nil || e.Value.stale(r) {
		p, err := admit(r)
		if err != nil {
			return nil, err
		}
		e = &tokencache.Entry[*proof]{Token: shown, Value: p,
			Deadline: p.registered.Expiry.Time().Add(keyring.Skew)}
		v.cache.Put(e, now)
	}

	e.Touch(now)
	s, err := e.Value.session, e.Value.err
	if err == nil {
		err = e.Value.isFor(host, now)
	}
	if err == nil {
		err = provenBy(s, checkValid(view, s, now))
	}
	if err != nil {
		return nil, err
	}
	return s, nil
}

// Holds returns an error if a call that Verify admitted may not continue under another view. A change to the
// service's groups also ends the call, so that the next call uses the new groups.
func (v *Verifier) Holds(view *state.View, s *session.Session) error {
	p, ok := s.Proof.(*proof)
	if !ok {
		return fault.New(fault.Internal, "session %s is not of a service with a platform's token", s.ID)
	}
	if r := v.rulesOf(view.Config); r != p.rules {
		current, newScope, err := r.resolve(p)
		if err != nil {
			return err
		}
		if current.Identity.Subject != s.Identity.Subject || !newScope.covers(p.scope) ||
			!slices.Equal(current.Identity.Groups, s.Identity.Groups) {
			return fault.New(fault.Unauthenticated, "the configuration of %s has changed", s.Identity.Subject)
		}
	}
	return checkValid(view, s, v.cfg.Now())
}

// checkValid runs the checks whose results can change from one request to the next, such as revocation and
// expiry.
func checkValid(view *state.View, s *session.Session, now time.Time) error {
	if err := view.Keyring.Closed(); err != nil {
		return err
	}

	p, _ := s.Proof.(*proof)
	switch r := view.Keyring.RevokedService(s.Identity.Subject, s.IssuedAt); {
	case r != nil && r.Block:
		return refuse("%s was blocked at %s: ask an administrator", s.Identity.Subject,
			phrase.Time(r.At))
	case r != nil && p != nil && p.undated():
		return refuse("%s was revoked at %s, and the token has no iat: get one with iat, or one that "+
			"expires more than a day later", s.Identity.Subject, phrase.Time(r.At))
	case r != nil:
		return refuse("%s was revoked at %s: get a token that is issued a minute later", s.Identity.Subject,
			phrase.Time(r.At))
	case !now.Before(s.Expires.Add(keyring.Skew)):
		return refuse("the token expired at %s", phrase.Time(s.Expires))
	}
	return nil
}

// provenBy annotates an error with the service and key that the token authenticated, so that an audit search
// for either finds the attempt. It returns nil if err is nil.
func provenBy(s *session.Session, err error) error {
	if err == nil {
		return nil
	}
	return &auditfacts.CallerError{Subject: s.Identity.Subject, Key: s.MintingKey, Err: err}
}

func refuse(format string, args ...any) error {
	return fault.New(fault.Unauthenticated, format, args...)
}
