package main

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newAccessCommand(c *cli) *cobra.Command {
	req := new(iapmeshv1.ListAccessRequest)
	cmd := &cobra.Command{
		Use: "access [USER]", Short: "Show who may open what, and why not",
		Long: `Show which routes a user may open, or which users may open a route. The same code answers this that decides
requests.

The mesh learns a user's groups only at a sign-in and keeps them for 30 days. People who have not signed in
since then are not counted. For somebody who has never signed in, name the groups.

With --route, it also lists who can ask for a temporary group that gives access, and who needs no approval.

LAST OPENED and USED IN 30 DAYS come from the audit log. They show access that nobody uses. If records may be
missing, they say "not known", and a line below says why.`,
		Example: `  iapmesh access ana@example.com
  iapmesh access --route billing
  iapmesh access --group okta/finance --group okta/paris
  iapmesh access new@example.com --group okta/finance --route billing`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				req.User = args[0]
			}
			if req.User == "" && req.Route == "" && len(req.Groups) == 0 {
				return usagef("name a user, or use --route or --group")
			}
			return showAccess(cmd.Context(), c, req)
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.Route, "route", "", "only this `ROUTE`; without a user or a group: who may open it")
	f.StringSliceVar(&req.Groups, "group", nil,
		"`IDP/GROUP`: ask about somebody who is in this group, instead of the groups at the last sign-in; may be repeated")
	f.Uint32VarP(&req.Limit, "limit", "n", 1000, "with --route: show at most this many users")
	return cmd
}

func showAccess(ctx context.Context, c *cli, req *iapmeshv1.ListAccessRequest) error {
	resp, err := accessPages(ctx, c, req)
	switch {
	case fault.Is(err, fault.NotFound) && strings.Contains(err.Error(), "there is no route"):
		return hint(err, "iapmesh get routes lists the routes.")
	case fault.Is(err, fault.NotFound):
		return hint(err, "The mesh does not know their groups. Name them: iapmesh access --group IDP/GROUP")
	case err != nil:
		return err
	}
	for _, text := range resp.Warnings {
		c.note("warning: %s", text)
	}
	if len(req.Groups) == 0 {
		addUsage(ctx, c, resp, req.Route)
	}
	return c.print(resp, func(t *table) {
		if req.User != "" || len(req.Groups) > 0 {
			accessOfUsers(t, resp)
		} else {
			accessToRoute(t, req.Route, resp)
			accessOnRequest(t, resp)
		}
		if len(resp.UsageNotes) > 0 {
			t.line("")
		}
		for _, text := range resp.UsageNotes {
			t.styled(dim, "%s", text)
		}
	})
}

// addUsage asks the aggregators which access is used. The answer is still shown if they do not answer.
func addUsage(ctx context.Context, c *cli, resp *iapmeshv1.ListAccessResponse, route string) {
	var status *iapmeshv1.Status
	if !c.withoutLeader.Load() { // else it would wait in vain
		status, _ = c.summary(ctx) // AddUsage says that it is missing
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	waiting := c.await("the aggregators")
	defer waiting.stop()
	access.AddUsage(ctx, resp, route, status.GetNodes(), func(
		ctx context.Context, n *iapmeshv1.Node, req *iapmeshv1.ListLastOpenedRequest,
	) (*iapmeshv1.ListLastOpenedResponse, error) {
		return iapmeshv1.NewUsageServiceClient(c.nodeConn(n)).ListLastOpened(ctx, req)
	})
}

// usageCells are LAST OPENED and USED IN 30 DAYS. They are empty where there is no access and no use.
func usageCells(resp *iapmeshv1.ListAccessResponse, a *iapmeshv1.Access) (last, used cell) {
	switch {
	case a.LastOpenedAt != nil:
		last.text = stampText(a.LastOpenedAt, time.Now())
	case a.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO:
		return last, used
	case resp.LogSince != nil:
		last.text = "not since " + resp.LogSince.AsTime().Format(time.DateOnly)
	default:
		last = cell{text: "not known", style: dim}
	}
	switch a.Used {
	case iapmeshv1.AccessUsed_ACCESS_USED_YES:
		return last, cell{text: "yes"}
	case iapmeshv1.AccessUsed_ACCESS_USED_NO:
		return last, cell{text: "no", style: yellow}
	}
	return last, cell{text: "not known", style: dim}
}

// accessOfUsers shows what each user may open. Several can have the same e-mail address.
func accessOfUsers(t *table, resp *iapmeshv1.ListAccessResponse) {
	for i, u := range resp.Users {
		if i > 0 {
			t.line("")
		}
		var rows []*iapmeshv1.Access
		for _, a := range resp.Access {
			if a.Subject == u.Subject {
				rows = append(rows, a)
			}
		}
		t.styled(bold, "%s %s", access.UserName(u), access.MayOpenText(u, rows))
		t.line("%s", access.SignInText(u))
		if unused := access.Unused(rows); unused > 0 {
			t.line("They have not opened %d of these routes in 30 days.", unused)
		}
		t.line("")
		columns := []string{"ROUTE", "MAY OPEN IT", "WHY", "LAST OPENED", "USED IN 30 DAYS"}
		if u.SignedInAt == nil { // a member of groups, who has no records
			columns = columns[:3]
		}
		t.head(columns...)
		for _, a := range rows {
			last, used := usageCells(resp, a)
			t.row([]any{a.Route, answerCell(a.Answer), access.Why(a), last, used}[:len(columns)]...)
		}
	}
}

// accessToRoute shows the policies of a route, and who may open it.
func accessToRoute(t *table, route string, resp *iapmeshv1.ListAccessResponse) {
	t.styled(bold, "%s", access.RouteHeadline(route, resp))
	t.line("Users who have not signed in since %s are not known, but the policies hold for them, too.",
		resp.Since.AsTime().Format(time.DateOnly))
	t.line("")
	t.head("POLICY", "EFFECT", "WHO", "WHEN")
	for _, term := range resp.Terms {
		effect := cell{text: "allow", style: green}
		if term.Deny {
			effect = cell{text: "deny", style: red}
		}
		t.row(term.Policy, effect, term.Who, cmp.Or(strings.Join(term.When, " and "), "always"))
	}
	if len(resp.Users) == 0 {
		return
	}
	t.line("")
	if unused := access.Unused(resp.Access); unused > 0 {
		t.line("%d of these users did not open it in the last 30 days.", unused)
	}
	t.head("USER", "MAY OPEN IT", "WHY", "SIGNED IN", "+ACCOUNT", "LAST OPENED", "USED IN 30 DAYS")
	for i, u := range resp.Users {
		last, used := usageCells(resp, resp.Access[i])
		t.row(access.UserName(u), answerCell(resp.Access[i].Answer), access.Why(resp.Access[i]),
			stampText(u.SignedInAt, resp.At.AsTime()), u.Subject, last, used)
	}
	if more := resp.Allowed - uint64(len(resp.Users)); more > 0 {
		t.styled(dim, "not shown: %d more (--limit)", more)
	}
}

// accessOnRequest shows the temporary groups of a route, and who can get them.
func accessOnRequest(t *table, resp *iapmeshv1.ListAccessResponse) {
	on := resp.OnRequest
	if on == nil {
		if slices.ContainsFunc(resp.Terms, func(term *iapmeshv1.AccessTerm) bool {
			return strings.Contains(term.Who, "group "+identity.TemporaryPrefix)
		}) {
			t.line("")
			t.styled(yellow, "If this is a temporary group, more users can get it: the control node did not say who.")
		}
		return
	}
	t.line("")
	t.head("TEMPORARY GROUP", "WHO MAY ASK", "WHO MUST APPROVE", "FOR AT MOST")
	for _, g := range on.Groups {
		approval := cell{text: access.ApprovalText(g)}
		if g.Approvals == 0 {
			approval.style = yellow
		}
		t.row(g.Name, strings.Join(g.Requesters, ", "), approval, phrase.Duration(g.Max.AsDuration()))
	}
	if len(on.Requesters) == 0 {
		return
	}
	t.line("")
	t.head("USER", "CAN TAKE AT ONCE", "CAN ASK FOR", "HAS ACCESS NOW", "SIGNED IN", "+ACCOUNT")
	for _, r := range on.Requesters {
		has := "no"
		if r.HasAccess {
			has = "yes"
		}
		t.row(cmp.Or(r.Email, r.Subject), cell{text: strings.Join(r.AtOnce, ", "), style: yellow},
			strings.Join(r.OnApproval, ", "), has, stampText(r.SignedInAt, resp.At.AsTime()), r.Subject)
	}
	if more := on.WithoutApproval + on.WithApproval - uint64(len(on.Requesters)); more > 0 {
		t.styled(dim, "not shown: %d more (--limit)", more)
	}
}

func answerCell(a iapmeshv1.AccessAnswer) cell {
	return cell{text: enumText(a), style: map[iapmeshv1.AccessAnswer]style{
		iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES: green, iapmeshv1.AccessAnswer_ACCESS_ANSWER_DEPENDS: yellow,
		iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO: dim}[a]}
}

// maxAccessPage is the largest ListAccessRequest.limit.
const maxAccessPage = 10_000

// accessPages calls ListAccess until each list has req.Limit users, or ends.
func accessPages(ctx context.Context, c *cli, req *iapmeshv1.ListAccessRequest) (*iapmeshv1.ListAccessResponse, error) {
	limit := uint64(req.Limit)
	req = proto.CloneOf(req)
	req.Limit = min(req.Limit, maxAccessPage)
	out, err := unary(ctx, c, iapmeshv1.AccessServiceClient.ListAccess, req)
	if err != nil {
		return nil, err
	}

	on := out.OnRequest
	for out.NextPageToken != "" && (lacks(out.Users, out.Allowed, limit) ||
		lacks(on.GetRequesters(), on.GetWithoutApproval()+on.GetWithApproval(), limit)) {
		req.PageToken = out.NextPageToken
		page, err := unary(ctx, c, iapmeshv1.AccessServiceClient.ListAccess, req)
		if err != nil {
			return nil, err
		}
		if !page.Paged {
			return nil, errNoPaging
		}

		out.Users, out.Access = appendUpTo(out.Users, page.Users, limit), appendUpTo(out.Access, page.Access, limit)
		out.Allowed, out.NextPageToken = max(page.Allowed, uint64(len(out.Users))), page.NextPageToken
		if on != nil {
			on.Requesters = appendUpTo(on.Requesters, page.OnRequest.GetRequesters(),
				min(limit, on.WithoutApproval+on.WithApproval))
		}
	}

	out.NextPageToken = "" // it belongs to the last page, which may have been cut
	return out, nil
}

func lacks[T any](list []T, total, limit uint64) bool { return uint64(len(list)) < min(total, limit) }

func appendUpTo[T any](list, more []T, limit uint64) []T {
	list = append(list, more...)
	return list[:min(uint64(len(list)), limit)]
}
