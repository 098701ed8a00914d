package gate

import (
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/policy"
)

// maxName limits the recorded length of the name of an account or a database. No route lists a name that
// long.
const maxName = 100

func clipName(name string) string {
	return strings.ToValidUTF8(name[:min(len(name), maxName)], "\uFFFD")
}

// Authorize reevaluates the request against the newest view once a gateway knows the requested account. The
// decision gets its own record, which is on disk when Authorize returns. If Authorize returns nil, access
// lasts only while the account is allowed. Otherwise the request must end, and the error is a *Denial,
// ErrNotRecorded, or the reason why access has ended. Authorize can be called only once.
func (p *Permit) Authorize(op policy.Operation) error {
	if p.asked.Swap(true) {
		return fault.New(fault.Internal, "a connection can have only one account")
	}
	if err := p.Sync(Outcome{}); err != nil {
		return err
	}

	g, r, now := p.gate, *p.request, p.gate.cfg.Now()
	op.Account, op.Database = clipName(op.Account), clipName(op.Database)
	r.Op, r.View, r.Caller.Session = op, g.cfg.View(), p.Session()
	if r.Route = g.Rematch(r.View, &r); r.Route == nil {
		return session.ErrRouteGone
	}

	v := g.decide(&r, r.Caller.Session, r.View, r.Route, now)
	if op.Account == "" { // policies would treat an empty account as opening a tunnel
		v = verdict{Decision: policy.Decision{Reason: "the client named no account"},
			err: ErrDenied, age: v.age, barred: true}
	} else if op.Account == policy.OwnAccount { // the server would receive this name literally
		v = verdict{Decision: policy.Decision{Reason: "only rules can name the account " + op.Account},
			err: ErrDenied, age: v.age, barred: true}
	}
	if v.err != nil {
		return g.deny(&r, &v, now)
	}

	p.authorized.Store(&r)
	p.login.Store(&login{op.Account, v.Policies})
	var own trail
	own.begin(g, &r, &v, now)
	addDetail(own.held, audit.DetailLogin, audit.LoginPending)
	if err := own.sync(g.await); err != nil {
		return err
	}

	// Check access again, because session.Live may have evaluated a newer view, or the end of a membership,
	// before the account was stored in the permit.
	if view := g.cfg.View(); view != r.View || len(v.held) > 0 {
		if err := p.redecide(view); err != nil {
			return err
		}
	}
	return p.Err()
}

// login is the account that Authorize has allowed, and the policies that currently allow it.
type login struct {
	account  string
	policies []string
}

// LoggedIn reports that the server has accepted the account that Authorize allowed. The next event, or else
// the outcome, confirms the login in the audit log.
func (p *Permit) LoggedIn() { p.unconfirmed.Store(true) }

// confirmLogin makes rec confirm a login that no record has confirmed yet, and reports whether it did.
func (t *trail) confirmLogin(rec *audit.Record) bool {
	l := t.login.Load()
	if l == nil || !t.unconfirmed.Load() {
		return false
	}

	*rec = rec.With("account", l.account)
	rec.Policies = l.policies
	return true
}

// current returns the request, including the operation that Authorize has allowed, if any.
func (p *Permit) current() *Request {
	if r := p.authorized.Load(); r != nil {
		return r
	}
	return p.request
}
