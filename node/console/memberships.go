package console

import (
	"cmp"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// memberships lists who is in a temporary group now, and who waits for that.
func (v *visit) memberships() *table {
	t := &table{ID: "memberships", Columns: []string{"Temporary member", "Group", "Reason", "Ends", ""}}
	now := v.cfg.Now()
	var all []*iapmeshv1.AccessRequest
	for _, r := range v.view.AccessRequests() {
		if state.IsOpen(r, now) || state.IsInForce(r, now) {
			all = append(all, r)
		}
	}
	all, t.Pages = pageOf(v, "skip-memberships", all)
	for _, r := range all {
		name := cmp.Or(r.Requester.GetEmail(), r.Requester.GetSubject())
		group := cell{Text: identity.TemporaryPrefix + r.Group, Small: "Who asked and approved",
			SmallLink: "/audit?from=720h&q=" + r.Id}
		ends, button, end := cell{Text: "Waits for an approver"}, "Withdraw request", cell{}
		if state.IsInForce(r, now) {
			button, ends = "End membership", cell{Text: when(state.Time(r.EndsAt), now),
				Small: "approved by " + cmp.Or(r.Approver.GetEmail(), r.Approver.GetSubject())}
		}
		if v.may(keyring.Operator) {
			end.Action = &action{URL: "/sessions", Do: "end-membership", Value: r.Id, Class: dangerous, Text: button,
				Hidden: "of " + name + ", " + group.Text}
		}
		t.add(cell{Text: name, Link: userLink(name), Small: r.Requester.GetSubject()}, group, cell{Text: r.Reason},
			ends, end)
	}
	return t
}
