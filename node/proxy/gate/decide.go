package gate

import (
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

// verdict is the policy decision for a request, combined with all other checks that apply to it.
type verdict struct {
	policy.Decision
	err error         // why the request is denied; nil if it is allowed
	age time.Duration // the age of the view; negative if unknown
	// If no policy allows a user's request, nearest is the policy that comes closest, and missing is what the
	// request lacks to match it.
	nearest, missing string
	endpoints        string            // see Denial.Endpoints
	held             state.Memberships // the user's temporary memberships
	barred           bool              // denied outside the rules, for example by a service key's scope
}

// decide evaluates a request against one view, with who as the caller's current session. It records nothing.
// assumed lists additional temporary groups, to test whether they would grant access.
func (g *Gate) decide(
	r *Request, who *session.Session, view *state.View, route *resource.Route, now time.Time,
	assumed ...string,
) verdict {
	var held state.Memberships
	if who != nil {
		held = view.Memberships(&who.Identity, now)
	}
	return g.decideWith(r, who, view, route, now, held, assumed)
}

// decideWith is like decide, but uses the given memberships.
func (g *Gate) decideWith(
	r *Request, who *session.Session, view *state.View, route *resource.Route, now time.Time,
	held state.Memberships, assumed []string,
) verdict {
	if barred := r.Caller.Barred; barred != nil {
		return verdict{Decision: policy.Decision{Reason: barred.Error()}, err: ErrDenied, age: -1, barred: true}
	}

	age, known := g.cfg.Age()
	if !known {
		age = -1
	}

	v := verdict{age: age}
	q := policy.Request{
		Anonymous: who == nil, Route: route.Name, Method: r.Method, Host: r.Host, Operation: r.Op,
		SourceIP: r.Caller.Source, Forwarding: r.Caller.Forwarding, Region: g.cfg.Region, Now: now,
		KeyringAge: age,
	}
	if who != nil {
		q.Principal, v.held = who.Identity, held
		q.Principal.Temporary = append(v.held.Groups(), assumed...)
		if stalegroups.HidesRestriction(view, &who.Identity, now) {
			v.Reason, v.err = "the user may be in a temporary group that restricts access", ErrDenied
			return v
		}
	}

	// checkKey returns an error if the caller is a service whose key is not valid for another route. This
	// applies regardless of that route's policies.
	checkKey := func(other *resource.Route) (err error) {
		if isService(who) && who.Proof == nil {
			_, err = service.Recheck(view, now, g.Call(r, other), who)
			v.barred = err != nil
		}
		return err
	}

	decodings, err := r.decodings(route)
	if err != nil {
		v.Reason, v.Refused, v.err = "refused: "+err.Error(), true, ErrDenied
		return v
	}

	paths := r.paths()
	for i, path := range append(paths[:], decodings...) { // every interpretation of the path must be allowed
		if i > 0 && path == "" {
			continue
		}
		q.Path = path
		v.Decision = view.Config.Decide(route, q, checkKey)
		if v.Allow && r.Unless != (policy.Operation{}) {
			other := q
			other.Operation = r.Unless
			if d := view.Config.Decide(route, other, checkKey); !d.Allow && len(d.Policies) > 0 {
				v.Decision = d
			}
		}

		// Decide refuses only a name that is known to be unusable, whereas a request also needs one to be present.
		if who != nil && (v.Allow || v.Refused) {
			if _, why := view.Config.UsernameAt(route, &who.Identity); why != "" {
				v.Decision = policy.Decision{Refused: true, Reason: ErrNoUsername.Error() + ", but " + why}
				v.err = ErrNoUsername
				return v
			}
		}

		if v.Allow {
			continue
		}
		v.err = ErrDenied
		if v.OtherRoute {
			v.err = ErrOtherSpelling
		} else if v.Reason == resource.NoSuchServer {
			v.err = ErrNoServer
		} else if v.UnlistedDatabase {
			v.err = ErrNoDatabase
		} else if who != nil && len(v.Policies) == 0 && !v.Refused {
			refused := q // copy q, so that it escapes to the heap only here
			refused.Operation = route.OperationOf(&q)
			v.nearest, v.missing = view.Config.Policy.Nearest(&refused)
			v.endpoints = view.Config.Policy.MissedEndpoints(&refused)
		}
		return v
	}

	if err := r.Protocol.Check(route); err != nil {
		return verdict{Decision: policy.Decision{Reason: err.Error()}, err: err, age: age, held: v.held}
	}

	switch {
	case !route.ExceedsAge(age):
	case route.DenyStale():
		v.Allow, v.err, v.Reason = false, ErrStale, "stale: "+ageText(age)
	default:
		v.Reason += "; stale, which the route allows: " + ageText(age)
	}
	return v
}

func isService(s *session.Session) bool {
	return s != nil && s.Identity.Provider() == identity.ServiceProvider
}

func ageText(age time.Duration) string {
	if age < 0 {
		return "the view's age is not known"
	}
	return fmt.Sprintf("the view is %s old", age.Round(time.Millisecond))
}
