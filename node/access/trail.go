package access

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Trail is the history of a temporary group request in the audit log. It remains available long after the
// mesh has deleted the request.
type Trail struct {
	ID      string
	User    string   // the requester's subject
	Steps   []Record // the request, approvals or denials, and the end; oldest first
	Missing []string // as in Found

	// The membership started at from, was due to expire at until, and actually ended at end. All are zero if
	// the request was not approved.
	from, end, until time.Time
}

// clockSlack is how long before the approval a search starts, because a proxy's clock may be behind.
const clockSlack = 10 * time.Minute

// Trail returns the history of an access request. id is the request ID or a prefix of at least audit.ShortID
// characters. Only control nodes can write the records in the history.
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
		t.from, t.until = step.Time, until.Add(time.Second) // the record omits fractional seconds
		t.end = t.until
	}
}

// Approved reports whether the request became a membership.
func (t *Trail) Approved() bool { return !t.from.IsZero() }

// Queries returns the audit queries that find all the records that Select needs. The queries have no limit.
func (t *Trail) Queries() (all []*iapmeshv1.QueryRequest) {
	if !t.Approved() {
		return nil
	}
	for _, kind := range []string{"", "event"} { // commands and statements are only found by kind "event"
		all = append(all, &iapmeshv1.QueryRequest{User: t.User, Kind: kind,
			From: timestamppb.New(t.from.Add(-clockSlack)), To: timestamppb.New(t.until)})
	}
	return all
}

// Select returns the trail's steps and everything that the user did during the membership, oldest first. This
// includes activity on connections that were already open, and requests allowed by a region that had not yet
// learned that the membership ended early. Terminal recording events are omitted.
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

// OfTerminal reports whether a record is a terminal event that is only meaningful within a session recording.
func OfTerminal(r *audit.Record) bool {
	return r.IsEvent() && slices.Contains([]string{audit.EventOutput, audit.EventInput, audit.EventResize,
		audit.EventCut, audit.EventEnd}, r.Detail[audit.DetailEvent])
}
