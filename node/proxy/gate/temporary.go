package gate

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/state"
)

// member holds the temporary groups that a Permit's user was in when the request was admitted.
type member struct {
	identity identity.Identity // the user's identity, including the temporary groups
	asserted []string          // the groups sent to the application; losing any of them ends the request
	until    time.Time         // the earliest expiry of those groups, unless extended; zero if there is none
}

// memberOf returns the member for a request, or nil if the caller is in no temporary group.
func memberOf(r *Request, held state.Memberships) *member {
	if len(held) == 0 {
		return nil
	}
	m := &member{identity: r.Caller.Session.Identity}
	m.identity.Temporary = held.Groups()
	if r.Route.TCPPort() == "" { // a tunnel carries no assertion
		m.asserted = r.View.Config.Asserted(r.Route, m.identity.Temporary)
	}
	for i, group := range m.identity.Temporary {
		if end := state.Time(held[i].EndsAt); slices.Contains(m.asserted, group) &&
			(m.until.IsZero() || end.Before(m.until)) {
			m.until = end
		}
	}
	return m
}

// groups returns the temporary groups with which the request was admitted. m may be nil.
func (m *member) groups() []string {
	if m == nil {
		return nil
	}
	return m.identity.Temporary
}

// lost reports whether the user has left a group that was asserted to the application. m may be nil.
func (m *member) lost(held state.Memberships) bool {
	if m == nil {
		return false
	}
	groups := held.Groups()
	return slices.ContainsFunc(m.asserted, func(group string) bool { return !slices.Contains(groups, group) })
}

// Identity returns the caller's identity to assert to the application, including temporary groups, and the
// time until which it is valid. A zero time means that it is valid as long as the session. The caller must be
// signed in.
func (p *Permit) Identity() (who *identity.Identity, until time.Time) {
	if p.member == nil {
		return &p.request.Caller.Session.Identity, time.Time{}
	}
	return &p.member.identity, p.member.until
}

// suggestGroup returns the name of a temporary group that the user may request, and that by itself would
// allow the denied request. It returns "" if there is none. With orStepUp, it also considers groups that
// additionally require a step-up.
func (g *Gate) suggestGroup(r *Request, v *verdict, orStepUp bool, now time.Time) string {
	who, view, route := r.Caller.Session, r.View, r.Route
	if who == nil || len(view.Config.TemporaryGroups) == 0 ||
		!errors.Is(v.err, ErrDenied) && !errors.Is(v.err, ErrOtherSpelling) {
		return ""
	}
	emergency := ""
	for _, group := range view.Config.Askable(&who.Identity, route.Name) {
		switch name := strings.TrimPrefix(group, identity.TemporaryPrefix); {
		case orStepUp && !g.withinReach(r, who, view, route, now, group):
		case !orStepUp && g.decide(r, who, view, route, now, group).err != nil:
		case !view.Config.TemporaryGroups[name].SelfApproval:
			return name
		case emergency == "":
			emergency = name
		}
	}
	return emergency
}

// addMemberships adds the user's temporary groups, and the access requests that granted them, to the record
// of a decision.
func addMemberships(rec *audit.Record, held state.Memberships) {
	if len(held) == 0 {
		return
	}
	ids := make([]string, len(held))
	for i, r := range held {
		ids[i] = r.Id
	}
	addDetail(rec, "temporary_groups", strings.Join(held.Groups(), " "))
	addDetail(rec, "access_requests", strings.Join(ids, " "))
}
