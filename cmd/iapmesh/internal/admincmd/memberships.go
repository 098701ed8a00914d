package admincmd

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func membershipsListing(l *listing, resp *iapmeshv1.ListMembershipsResponse) {
	l.columns = []string{"ID", "USER", "GROUP", "STATE", "ENDS", "ANSWERED BY", "REASON", "+ASKED", "+DURATION",
		"+ACCOUNT", "+WITHDRAWN BY", "+GRANTED", "+REFUSED BECAUSE", "+INACTIVE BECAUSE"}
	for _, r := range resp.Requests {
		id := r.Id[:min(len(r.Id), audit.ShortID)]
		names := []string{r.Id, id, strings.ToUpper(r.Id), strings.ToUpper(id),
			r.Requester.GetEmail(), r.Requester.GetSubject(), r.Group}
		l.add(r, names, id,
			personText(r.Requester), identity.TemporaryPrefix+r.Group, membershipState(r, resp),
			l.time(r.EndsAt), answeredText(r), r.Reason, l.time(r.AskedAt), r.Duration.AsDuration().String(),
			r.Requester.GetSubject(), r.WithdrawnBy, grantedText(r), r.RefusalReason, resp.Inactive[r.Id])
	}
}

func personText(p *iapmeshv1.AccessPerson) string { return cmp.Or(p.GetEmail(), p.GetSubject()) }

func answeredText(r *iapmeshv1.AccessRequest) string {
	var names []string
	for _, p := range state.AnsweredBy(r) {
		names = append(names, personText(p))
	}
	return strings.Join(names, ",")
}

func grantedText(r *iapmeshv1.AccessRequest) string {
	if state.Granted(r) == 0 {
		return ""
	}
	return state.Granted(r).String()
}

func membershipState(r *iapmeshv1.AccessRequest, resp *iapmeshv1.ListMembershipsResponse) cli.Cell {
	switch now := state.Time(resp.At); {
	case resp.Inactive[r.Id] != "":
		return cli.Cell{Text: "inactive", Style: cli.Yellow}
	case state.IsInForce(r, now):
		return cli.StateCell("active")
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED:
		return cli.Cell{Text: "ended"}
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_OPEN && !state.IsOpen(r, now):
		return cli.Cell{Text: "expired"}
	}
	return cli.Cell{Text: cli.EnumText(r.State)}
}

// deleteMembership ends a membership or withdraws a request. id is the full ID, or the short form that
// "iapmesh get" prints.
func deleteMembership(ctx context.Context, c *cli.Context, id, reason string) error {
	list, err := cli.Unary(ctx, c, iapmeshv1.MembershipServiceClient.ListMemberships, nil)
	if err != nil {
		return err
	}

	found := slices.DeleteFunc(list.Requests, func(r *iapmeshv1.AccessRequest) bool {
		return len(id) < audit.ShortID || !strings.HasPrefix(r.Id, strings.ToLower(id))
	})
	if len(found) != 1 {
		return cli.Hint(fault.About(fault.New(fault.NotFound, "%.64q does not identify exactly one membership", id),
			diag.Membership.Ref(id)),
			"To list memberships: iapmesh get memberships. Add -o name for full IDs.")
	}

	return cli.Change(ctx, c, iapmeshv1.MembershipServiceClient.DeleteMembership,
		&iapmeshv1.DeleteMembershipRequest{Id: found[0].Id, Reason: reason},
		func(t *cli.Table, _ *iapmeshv1.DeleteMembershipResponse) {
			what := "ended the membership of %s in %s"
			if found[0].Approver == nil {
				what = "withdrew the request of %s for %s"
			}
			t.Line(what, personText(found[0].Requester), identity.TemporaryPrefix+found[0].Group)
		})
}
