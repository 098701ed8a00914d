// Package gate decides about a request, records the decision, and ends access when it no longer holds. Every
// protocol goes through it: it describes its request as a Request, and Admit returns a Permit or an error.
//
// Invariants. A request is decided by one view, and the decision calls no other node. There is no decision
// without a record: Admit makes both, and if the record cannot be written, on_failure of the route says what
// happens. A denial is on disk when Admit returns. A protocol sends nothing to the user before Permit.Sync
// has returned nil. The context of a Permit ends when the caller may no longer make the request.
//
// It also limits what one caller has open at a time: see Quota. And it keeps the rate of a route, whose
// refusals are the only ones that do not all have a record: see RateError. Administrators can list and end
// tunnels and connections to pods: see Connection. A route can have idle tunnels closed: see IdleTimer.
//
// It leaves to the protocol how a caller is authenticated, how the application is reached, and how a refusal
// is shown. It knows nothing of HTTP.
package gate

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/service"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// Spool keeps records; spool.Spool is one.
type Spool interface {
	Append(*audit.Record) (spool.Ticket, error)
	Healthy() error // nil if there is room for a record
	Gap(route, reason string)
}

// The gate looks for these methods by type assertion, because the released proxy.Spool cannot gain them.
type (
	anonymousShare interface{ AdmitsAnonymous() error }
	sizedSpool     interface{ MaxBytes() int64 }
	measuredSpool  interface{ Fullness() float64 }
)

var (
	_ anonymousShare = (*spool.Spool)(nil)
	_ sizedSpool     = (*spool.Spool)(nil)
	_ measuredSpool  = (*spool.Spool)(nil)
)

// Config is a Gate's. All fields are required.
type Config struct {
	Node       string // id of this node
	Region     string
	View       func() *state.View                     // the newest one
	Age        func() (age time.Duration, known bool) // of the view
	Live       *session.Live
	Services   *service.Verifier
	Spool      Spool
	RecordWait time.Duration       // how long a record may take to reach the disk
	Decided    prometheus.Observer // gets the seconds that each decision took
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

// New makes a Gate.
func New(cfg Config) *Gate {
	g := &Gate{cfg: cfg}
	g.records.New = func() any { return new(audit.Record) }
	g.young.ring.prev, g.young.ring.next = &g.young.ring, &g.young.ring
	return g
}

// Errors of Admit that are no Denial.
var (
	// ErrAnonymous says that the caller must sign in first. Nothing was recorded: the protocol counts these.
	ErrAnonymous = fault.New(fault.Unauthenticated, "nobody is signed in")
	// ErrNotRecorded says that the record is not on disk, and that the route does not serve without one.
	ErrNotRecorded = fault.New(fault.Unavailable, "the decision could not be recorded")
)

// Why a request is denied. A Denial wraps one of these, or the error of Protocol.Check.
var (
	ErrDenied        = fault.New(fault.Denied, "denied by policy")
	ErrStale         = fault.New(fault.Unavailable, "the view is older than the route allows")
	ErrOtherProvider = fault.New(fault.Denied, "signed in with another identity provider")
	ErrCrossOrigin   = fault.New(fault.Denied, "sent by a page of another origin")
	ErrNoServer      = fault.New(fault.Denied, "the route has no such server")
	ErrOtherSpelling = fault.New(fault.Denied,
		"the application may read the path as another one, which is denied")
)

// Denial is the error of Admit for a request that was denied. Its record is on disk. Call Close when the
// caller has been told.
type Denial struct {
	Reason string // for the audit log and for administrators, not for the caller
	// Ask is the name of a temporary group for which the user may ask, and with which alone the request would
	// be allowed. Empty: there is none.
	Ask string
	// StepUps are the ways in which a new sign-in would get the request allowed, those that ask least first.
	StepUps []identity.StepUp
	// Endpoints describes the route's MCP endpoints, if the caller has a tool rule and used another path.
	Endpoints string
	cause     error
	trail
}

func (d *Denial) Error() string { return d.cause.Error() }

func (d *Denial) Unwrap() error { return d.cause }

// Admit decides about a request and records the decision. An error is a *Denial, a *RateError,
// ErrAnonymous or ErrNotRecorded. The gate keeps r, which must not change until the Permit or the Denial is
// closed. The context of the Permit ends with ctx at the latest.
func (g *Gate) Admit(ctx context.Context, r *Request) (*Permit, error) {
	now := g.cfg.Now()
	v := g.decide(r, r.Caller.Session, r.View, r.Route, now)
	if r.Caller.Session == nil && errors.Is(v.err, ErrDenied) {
		foreign := r.Caller.Foreign
		if foreign == nil || len(r.Route.IdentityProviders) == 0 {
			return nil, ErrAnonymous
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
	// Without room for the record, the application must not get the request.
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

// deny records a denial, and returns it when the record is on disk.
func (g *Gate) deny(r *Request, v *verdict, now time.Time) error {
	if v.needsGroups(r.Host, r.Caller.Session, r.View, r.Route, now) {
		v.err = ErrStaleGroups
		v.Reason += "; " + staleGroupsReason
	}

	var stepUps []identity.StepUp
	if errors.Is(v.err, ErrDenied) {
		stepUps = g.stepUps(r, r.Caller.Session, r.View, r.Route, now)

		// If a step-up allows all spellings of the path, the user needs that and not another address.
		if v.Spelling && len(stepUps) == 0 {
			v.err = ErrOtherSpelling
		}
	}

	if v.nearest != "" {
		v.Reason += "; " + v.nearest + " would allow it " + v.missing
	}
	d := &Denial{Reason: v.Reason, Endpoints: v.endpoints, StepUps: stepUps, cause: v.err}
	d.Ask = g.toAsk(r, v, len(d.StepUps) == 0, now)
	d.begin(g, r, v, now)
	if err := d.checkShare(); err != nil {
		return err
	}
	if err := d.sync(g.await); err != nil {
		return err
	}
	return d
}
