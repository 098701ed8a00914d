// Package gate authorizes requests, records the decisions, and ends access when it is no longer allowed.
// Every protocol uses it: the protocol describes a request as a Request, and Admit returns a Permit or an
// error.
//
// Invariants. A request is evaluated against a single view, without calling other nodes. There is no decision
// without a record: Admit produces both, and if the record cannot be written, the route's on_failure setting
// determines what happens. A denial is on disk when Admit returns. A protocol sends nothing to the user
// before Permit.Sync has returned nil. A Permit's context is canceled when the caller is no longer allowed to
// make the request.
//
// The gate also limits what one caller can have open at a time (see Quota), and enforces the rate limits of
// routes (see RateError). Rate-limited requests are the only refusals that are not all recorded.
// Administrators can list and end tunnels and connections to pods (see Connection), and a route can close
// idle tunnels (see IdleTimer).
//
// Protocols are responsible for authenticating callers, connecting to the application, and presenting
// refusals. The gate knows nothing about HTTP.
package gate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// Spool stores audit records. It is implemented by spool.Spool.
type Spool interface {
	Append(*audit.Record) (spool.Ticket, error)
	Healthy() error         // returns nil if there is room for a record
	AdmitsAnonymous() error // returns nil if anonymous requests have not used up their share
	Fullness() float64      // returns the share of the spool that is in use
	MaxBytes() int64
	Gap(route, reason string)
}

// Config configures a Gate. All fields are required.
type Config struct {
	Node       string // the ID of this node
	Region     string
	View       func() *state.View                     // returns the newest view
	Age        func() (age time.Duration, known bool) // returns the age of the view
	Live       *session.Live
	Services   *service.Verifier
	Spool      Spool
	RecordWait time.Duration       // how long a record may take to reach the disk
	Decided    prometheus.Observer // observes the duration of each decision, in seconds
	Now        func() time.Time
}

// Gate admits requests. All its methods may be called concurrently.
type Gate struct {
	cfg      Config
	manifest atomic.Pointer[manifest]
	young    youngPermits
	budgets  budgets
	accounts accounts
	rates    rates
	records  sync.Pool // of *audit.Record
	deadline atomic.Pointer[deadline]
	unsynced atomic.Pointer[unsynced]

	connections connections
}

// New returns a new Gate.
func New(cfg Config) *Gate {
	g := &Gate{cfg: cfg}
	g.records.New = func() any { return new(audit.Record) }
	g.young.ring.prev, g.young.ring.next = &g.young.ring, &g.young.ring
	return g
}

// Errors from Admit that are not a Denial.
var (
	// ErrAnonymous indicates that the caller must sign in first. Nothing is recorded; the protocol counts these
	// requests.
	ErrAnonymous = fault.New(fault.Unauthenticated, "nobody is signed in")
	// ErrNotRecorded indicates that the record could not be written to disk, and the route does not serve
	// without one.
	ErrNotRecorded = fault.New(fault.Unavailable, "the decision could not be recorded")
	// ErrDenialNotRecorded accompanies ErrNotRecorded if the request is denied, other than for staleness.
	ErrDenialNotRecorded = fault.New(fault.Unavailable, "the denial could not be recorded")
)

// Reasons for denying a request. A Denial wraps one of these, or the error from Protocol.Check.
var (
	ErrDenied        = fault.New(fault.Denied, "denied by policy")
	ErrStale         = fault.New(fault.Unavailable, "the view is older than the route allows")
	ErrOtherProvider = fault.New(fault.Denied, "signed in with another identity provider")
	ErrCrossOrigin   = fault.New(fault.Denied, "sent by a page of another origin")
	ErrNoServer      = fault.New(fault.Denied, "the route has no such server")
	ErrNoDatabase    = fault.New(fault.Denied, "the route does not open this database")
	ErrNoUsername    = fault.New(fault.Denied, "the application needs a username")
	ErrOtherSpelling = fault.New(fault.Denied,
		"the application may read the path as another one, which is denied")
)

// Denial is the error that Admit returns for a denied request. Its record is already on disk. Call Close
// after responding to the caller.
type Denial struct {
	Reason string // for the audit log and for administrators, not for the caller
	// Ask is the name of a temporary group that the user may request, and that by itself would allow the
	// request. It is empty if there is no such group.
	Ask string
	// StepUps lists the step-up sign-ins that would allow the request, least demanding first.
	StepUps []identity.StepUp
	// Endpoints lists the paths of the route's MCP endpoints, such as "/ or /mcp". It is set only if the
	// request was sent to a path that is not an MCP endpoint, and a tool rule would otherwise have allowed
	// it.
	Endpoints string
	// UnknownAddress is set if the request might be allowed, were the client's address known.
	UnknownAddress bool
	cause          error
	trail
}

func (d *Denial) Error() string { return d.cause.Error() }

func (d *Denial) Unwrap() error { return d.cause }

// Admit authorizes a request and records the decision. The error is a *Denial, a *RateError, ErrAnonymous or
// ErrNotRecorded. The gate retains r, which must not be modified until the Permit or Denial is closed. The
// Permit's context is derived from ctx.
func (g *Gate) Admit(ctx context.Context, r *Request) (*Permit, error) {
	now := g.cfg.Now()
	v := g.decide(r, r.Caller.Session, r.View, r.Route, now)
	if r.Caller.Session == nil && errors.Is(v.err, ErrDenied) {
		foreign := r.Caller.Foreign
		if foreign == nil || len(r.Route.IdentityProviders) == 0 {
			return nil, v.anonymous(r)
		}
		v.err = ErrOtherProvider
		v.Reason = "the session is of identity provider " + foreign.Identity.Provider() +
			", which the route does not name"
	}

	if v.err != nil {
		return nil, g.deny(r, &v, now)
	}

	if r.Route.Rate.Requests() > 0 {
		if err := g.countRate(r, &v, now); err != nil {
			return nil, err
		}
	}

	p := &Permit{member: memberOf(r, v.held), admitted: now}
	p.begin(g, r, &v, now)
	if err := p.checkShare(); err != nil {
		return nil, err
	}

	// The application must not receive a request that cannot be recorded, so append the record now if the spool
	// is unhealthy.
	if g.cfg.Spool.Healthy() != nil {
		if err := p.append(); err != nil {
			return nil, err
		}
	}
	if r.Forwarded && r.Route.BeforeForward() {
		if err := p.sync(g.await); err != nil {
			p.trail.Close(Outcome{Reason: err.Error()})
			return nil, err
		}
	}

	p.open(ctx)
	return p, nil
}

// ErrUnknownAddress is an ErrAnonymous for a caller who might need no sign-in, were the client's address
// known.
var ErrUnknownAddress = fmt.Errorf("%w, and the client's address is not known", ErrAnonymous)

// ErrEveryoneDenied is an ErrAnonymous for a request that a deny rule refuses whoever sends it.
var ErrEveryoneDenied = fmt.Errorf("%w, and a deny rule matches every caller", ErrAnonymous)

// anonymous returns the error for an anonymous caller whom the policies deny.
func (v *verdict) anonymous(r *Request) error {
	switch {
	case v.UnknownAddress:
		return ErrUnknownAddress
	case slices.ContainsFunc(v.Policies, r.View.Config.Policy.DeniesEveryone):
		return ErrEveryoneDenied
	}
	return ErrAnonymous
}

// unrecordedDenial marks an ErrNotRecorded as an ErrDenialNotRecorded.
type unrecordedDenial struct{ error }

func (e unrecordedDenial) Unwrap() []error { return []error{e.error, ErrDenialNotRecorded} }

// deny records a denial, and returns it when the record is on disk.
func (g *Gate) deny(r *Request, v *verdict, now time.Time) error {
	if v.needsGroups(r.Host, r.Caller.Session, r.View, r.Route, now) {
		v.err = ErrStaleGroups
		v.Reason += "; " + staleGroupsReason
	}

	var stepUps []identity.StepUp
	if errors.Is(v.err, ErrDenied) {
		stepUps = g.stepUps(r, r.Caller.Session, r.View, r.Route, now)

		// If a step-up would allow all spellings of the path, the user needs the step-up rather than a different
		// URL.
		if v.Spelling && len(stepUps) == 0 {
			v.err = ErrOtherSpelling
		}
	}

	if v.nearest != "" {
		v.Reason += "; " + v.nearest + " would allow it " + v.missing
	}
	d := &Denial{Reason: v.Reason, Endpoints: v.endpoints, StepUps: stepUps, cause: v.err,
		UnknownAddress: v.UnknownAddress}
	d.Ask = g.suggestGroup(r, v, len(d.StepUps) == 0, now)
	d.begin(g, r, v, now)
	err := d.checkShare()
	if err == nil {
		err = d.sync(g.await)
	}

	switch {
	case err == nil:
		return d
	case errors.Is(v.err, ErrStale): // the policies allow the request
		return err
	}
	return unrecordedDenial{err}
}
