package access

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Trail is a request for a temporary group as the audit log has it, also long after the mesh has deleted it.
type Trail struct {
	ID      string
	User    string   // the requester's subject
	Steps   []Record // the request, its answers and its end, the newest last
	Missing []string // as in Found

	// The membership began at from, and ended at end, or would have at until. Zero: it was not approved.
	from, end, until time.Time
}

// clockSlack is how much earlier than the approval a search begins: the clock of a proxy may be behind.
const clockSlack = 10 * time.Minute

// Trail finds a request for access by its id, or the first audit.ShortID or more characters of that. Only
// control nodes can write its steps.
func (m *Mesh) Trail(ctx context.Context, id string) (*Trail, error) {
	const notAnID = "%.40q is not an access request ID: specify at least the first %d characters of an ID. " +
		"To find the requests for a group or user, run \"iapmesh get memberships NAME\""
	id = strings.ToLower(id)
	switch {
	case len(id) < audit.ShortID:
		return nil, fault.New(fault.Invalid, notAnID, id, audit.ShortID)
	case strings.Trim(id, "0123456789abcdef") != "":
		return nil, fault.New(fault.NotFound, notAnID, id, audit.ShortID)
	}

	found, err := m.Search(ctx, &iapmeshv1.QueryRequest{RequestId: id, Kind: string(audit.KindAdmin)})
	if err != nil {
		return nil, err
	}
	t := &Trail{Missing: found.Missing}
	for _, r := range found.Records {
		if !strings.HasPrefix(r.Detail["action"], "access.") || r.Detail["user"] == "" {
			continue
		}
		if t.ID != "" && t.ID != r.RequestID {
			return nil, fault.New(fault.Conflict, "several access requests begin with %.40q: specify more of the ID",
				id)
		}
		t.add(r)
	}
	switch {
	case t.ID != "":
		return t, nil
	case len(found.Missing) > 0:
		return nil, fault.New(fault.Unavailable, "access request %.40q was not found. %s", id,
			strings.Join(found.Missing, " "))
	}
	return nil, fault.New(fault.NotFound, "the audit log has no access request with ID %.40q. New requests "+
		"take a few seconds to appear", id)
}

func (t *Trail) add(step Record) {
	t.ID, t.User, t.Steps = step.RequestID, step.Detail["user"], append(t.Steps, step)
	until, err := time.Parse(time.RFC3339, step.Detail["until"])
	switch action := step.Detail["action"]; {
	case action == "access.withdraw" || action == "access.end":
		if step.Time.Before(t.end) {
			t.end = step.Time
		}
	case err == nil && t.from.IsZero():
		t.from, t.until = step.Time, until.Add(time.Second) // the detail leaves out fractions
		t.end = t.until
	}
}

// Approved reports whether the request became a membership.
func (t *Trail) Approved() bool { return !t.from.IsZero() }

// Queries find all that Select needs. They have no limit.
func (t *Trail) Queries() (all []*iapmeshv1.QueryRequest) {
	if !t.Approved() {
		return nil
	}
	for _, kind := range []string{"", "event"} { // only this kind selects commands and statements
		all = append(all, &iapmeshv1.QueryRequest{User: t.User, Kind: kind,
			From: timestamppb.New(t.from.Add(-clockSlack)), To: timestamppb.New(t.until)})
	}
	return all
}

// Select returns the steps, and all that the user did as a member, the newest last. That includes what they
// did in connections that were open before, and what a region allowed that had not learnt of an early end.
// The pieces of a terminal's recording are left out.
func (t *Trail) Select(found []Record) []Record {
	named := map[string]bool{}
	for _, r := range found {
		if slices.Contains(strings.Fields(r.Detail["access_requests"]), t.ID) && r.Kind == audit.KindDecision {
			named[r.RequestID] = true
		}
	}
	out := slices.Clone(t.Steps)
	for _, r := range found {
		within := !r.Time.Before(t.from) && r.Time.Before(t.end)
		if r.Actor.Subject == t.User && (within || named[r.RequestID]) && !OfTerminal(&r.Record) {
			out = append(out, r)
		}
	}
	return auditread.Merge(out, func(r Record) time.Time { return r.Time },
		func(r Record) string { return auditread.IdentityOf(r.ID, r.Record) })
}

// OfTerminal reports whether a record is an event that means something only in a recording.
func OfTerminal(r *audit.Record) bool {
	return r.IsEvent() && slices.Contains([]string{audit.EventOutput, audit.EventInput, audit.EventResize,
		audit.EventCut, audit.EventEnd}, r.Detail[audit.DetailEvent])
}
