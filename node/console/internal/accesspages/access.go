package accesspages

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/console/internal/policyview"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/trafficview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const whoIsCounted = "Only users who signed in within the last 30 days are counted, because other users' " +
	"groups are unknown."

// listAccess evaluates access on this node, so it works without a leader.
func listAccess(r *web.Request, req *iapmeshv1.ListAccessRequest) (*iapmeshv1.ListAccessResponse, error) {
	return access.New(access.Config{Views: r, Users: r, Region: r.NodeRegion(r.NodeID), Now: r.Now}).
		ListAccess(r.Context(), req)
}

func showRoutes(r *web.Request) (*web.Page, error) {
	all := r.View.Config.Routes
	shown, pages := web.Paginate(r, "skip", all)
	data := &ui.Table{Empty: "No applications yet.", Pages: pages,
		Columns: []string{"Name", "Type", "Address", "Who has access", "Health", "#Users"}}
	for _, route := range shown {
		resp, err := listAccess(r, &iapmeshv1.ListAccessRequest{Route: route.Name, Limit: 1})
		if err != nil {
			return nil, err
		}
		data.Add(ui.Cell{Text: route.Name, Link: ui.RouteURL(route.Name)}, ui.Cell{Text: typeOf(route)},
			policyview.AddressesCell(access.Addresses(route)),
			policyview.RulesCell(r.View.Config.Policy.Terms(route.Name)), statusview.RouteHealth(r, route),
			usersCell(resp))
	}
	return &web.Page{Section: "Applications", Title: "Applications", Heading: "Applications", Data: data,
		Lead:    ui.Count(len(all), "route") + ". Access is denied by default.",
		Command: "iapmesh get routes"}, nil
}

// usersCell counts the users who have access to a route, and the users who can request it.
func usersCell(resp *iapmeshv1.ListAccessResponse) ui.Cell {
	var more []string
	if n := resp.OnRequest.GetWithoutApproval(); n > 0 {
		more = append(more, ui.Number(n)+" can self-approve")
	}
	if n := resp.OnRequest.GetWithApproval(); n > 0 {
		more = append(more, ui.Number(n)+" can request access")
	}
	return ui.Cell{Text: ui.Number(resp.Allowed), Small: strings.Join(more, ", ")}
}

func answerCell(a *iapmeshv1.Access) ui.Cell {
	switch a.Answer {
	case iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES:
		return ui.Cell{State: ui.OK, Text: "Yes"}
	case iapmeshv1.AccessAnswer_ACCESS_ANSWER_DEPENDS:
		return ui.Cell{State: ui.Warn, Text: "It depends"}
	}
	return ui.Cell{State: ui.Off, Text: "No"}
}

type routePage struct {
	Name            string
	Problems        []ui.Problem
	Policies, Users *ui.Table
	OnRequest       *onRequestTables
	Traffic         *trafficview.RouteTraffic
	Summary         summary
	Headline        string // how many users have access
	More            string
	UsageNotes      string
}

func showRoute(r *web.Request) (*web.Page, error) {
	req := &iapmeshv1.ListAccessRequest{Route: r.PathValue("route")}
	resp, err := listAccess(r, req)
	if err != nil {
		return nil, err
	}
	route, now := r.View.Config.Route(req.Route), r.Now()
	data := routePage{Problems: statusview.Problems(r, diag.Route, route.Name),
		UsageNotes: addUsage(r, resp, route.Name), OnRequest: onRequest(r, resp.OnRequest),
		Name: route.Name, Summary: summarize(r, route), Headline: access.RouteHeadline(route.Name, resp),
		Policies: policiesTable(r, route.Name),
		Users: &ui.Table{
			Columns: []string{"User", "Has access", "Because", "Signed in", "Last accessed", "Used in 30 days"},
			Caption: whoIsCounted + " Other members of these groups may also have access.",
			Empty:   "No user who signed in within the last 30 days has access."}}

	for i, u := range resp.Users {
		name, row := access.UserName(u), resp.Access[i]
		last, used := usageCells(resp, row)
		data.Users.Add(ui.Cell{Text: name, Link: ui.UserURL(name)}, answerCell(row),
			policyview.SummaryCell(policyview.NameRules(r, access.WhyLines(row))),
			ui.Cell{Text: ui.Time(u.SignedInAt.AsTime(), now)}, last, used)
	}
	data.Users.Rows, data.Users.Pages = web.Paginate(r, "skip", data.Users.Rows)
	if more := resp.Allowed - uint64(len(resp.Users)); more > 0 {
		data.More = ui.Count(more, "more user") + " can access this route. Use the CLI to list more."
	}
	data.Traffic = trafficview.ForRoute(r, route)
	if unused := access.Unused(resp.Access); unused > 0 {
		data.Summary.Facts = append(data.Summary.Facts, ui.Cell{Label: "Not used in 30 days", State: ui.Warn,
			Text: "by " + ui.Number(unused) + " of " + ui.Count(len(resp.Users), "user")})
	}

	heading := route.Called()
	if !strings.EqualFold(heading, route.Name) {
		heading += " (" + route.Name + ")"
	}
	return &web.Page{Section: "Applications", Title: heading, Heading: heading, Lead: route.Description,
		Data: data, Command: "iapmesh access --route " + route.Name}, nil
}

func policiesTable(r *web.Request, route string) *ui.Table {
	table := &ui.Table{Columns: []string{"Policy", "Effect", "Who", "Conditions"},
		Empty: "No policy allows anything."}
	requirements := configedit.Requirements(r.View.Config, route)

	for _, t := range r.View.Config.Policy.Terms(route) {
		name := policyview.PolicyCell(r, t.Policy)
		name.Wraps = true // leave room for the conditions
		if ref := (resource.Ref{Kind: "Policy", Name: t.Policy}); slices.Contains(requirements, ref) {
			name.Link, name.Small, name.SmallLink = ui.ResourceURL(ref), "Delete…", ui.ResourceURL(ref)+"/delete"
		}

		effect, conditions := policyview.EffectCell(t.Forbid), policyview.ConditionsCell(t.When)
		if required := policyview.Requirement(t); required != "" {
			effect.Text, conditions = "Requires", ui.Cell{Text: required}
		}
		table.Add(name, effect, ui.Cell{Text: ui.Capitalize(t.Who), Wraps: true}, conditions)
	}
	return table
}

type userPage struct {
	Query    string
	Accounts []account
	Block    *ui.Action // set if there is only one account
	Similar  []ui.Cell  // suggestions if the query has no exact match

	UsageNotes string
}

// account shows what one account can access. Several accounts can share an email address.
type account struct {
	Heading, Lead string // if there is only one account, these move to the top of the page
	State         ui.Cell
	Block         *ui.Action // blocks or unblocks the account; nil if the administrator can do neither
	Headline      string     // how many routes the account can access
	Roles         string
	Routes        *ui.Table
	Links         []ui.Cell
}

// showUser handles the search box, which accepts a user, a group or a route.
func showUser(r *web.Request) (*web.Page, error) {
	text := strings.TrimSpace(r.URL.Query().Get("q"))
	if r.View.Config.Route(text) != nil {
		return nil, web.RedirectError(ui.RouteURL(text))
	}

	data := userPage{Query: text}
	s := &web.Page{Section: "Users", Title: "What " + escape.Lines(text) + " can access", Data: &data,
		Command: "iapmesh access " + shell.Operand(text)}
	resp, err := listAccess(r, &iapmeshv1.ListAccessRequest{User: text})
	noUser := fault.Is(err, fault.NotFound) || fault.Is(err, fault.Invalid)
	if group := groupNamed(r, text); noUser && group != "" {
		resp, err = listAccess(r, &iapmeshv1.ListAccessRequest{Groups: []string{group}})
		s.Command = "iapmesh access --group " + shell.Quote(group)
	}

	if fault.Is(err, fault.NotFound) || fault.Is(err, fault.Invalid) {
		s.Heading, data.Similar = "No user, group or route is named “"+escape.Lines(text)+"”", similar(r, text)
		s.Lead = "The mesh knows only users who signed in within the last 30 days. For anyone else, search for " +
			"their group, such as okta/finance."
		if len(data.Similar) > 0 {
			s.Heading = "Search results for “" + escape.Lines(text) + "”"
		}
		if web.Unverified(r) != nil {
			s.Heading, s.Lead = "No known user has the verified address "+escape.Lines(text), ""
		}
		return s, nil
	}
	if err != nil {
		return nil, err
	}

	data.UsageNotes = addUsage(r, resp, "")
	for _, u := range resp.Users {
		data.Accounts = append(data.Accounts, accountOf(r, u, resp))
	}

	s.Heading = fmt.Sprintf("%s has %d accounts", escape.Lines(text), len(data.Accounts))
	if len(data.Accounts) > 1 && len(resp.Warnings) > 0 {
		s.Heading, s.Lead = escape.Lines(text)+" has multiple accounts", ui.Sentence(resp.Warnings[0])
	}
	if only := &data.Accounts[0]; len(data.Accounts) == 1 {
		s.Heading, s.State, s.Lead, data.Block = only.Heading, only.State, only.Lead, only.Block
		only.Heading = ""
	}
	return s, nil
}

func accountOf(r *web.Request, u *iapmeshv1.AccessUser, resp *iapmeshv1.ListAccessResponse) account {
	a := account{Lead: escape.Lines(access.SignInText(u)),
		Routes: &ui.Table{Columns: []string{"Application", "Has access", "Because"},
			Caption: "These results come from the same policy engine that authorizes requests.",
			Empty:   "No routes yet."}}
	if access.HasUsage(u) {
		a.Routes.Columns = append(a.Routes.Columns, "Last accessed", "Used in 30 days")
	}

	for _, row := range resp.Access {
		if row.Subject != u.Subject {
			continue
		}
		why := policyview.SummaryCell(policyview.Reason(r, access.WhyLines(row)))
		last, used := usageCells(resp, row)
		cells := []ui.Cell{{Text: row.Route, Link: ui.RouteURL(row.Route)}, answerCell(row), why, last, used}
		a.Routes.Add(cells[:len(a.Routes.Columns)]...)
	}

	a.Heading = escape.Lines(access.UserName(u))
	a.Headline = escape.Lines(access.UserName(u) + " " + access.MayOpenText(u, resp.Access))
	a.Routes.Rows, a.Routes.Pages = web.Paginate(r, "skip", a.Routes.Rows)
	if u.SignedInAt == nil {
		return a
	}

	provider, _, _ := strings.Cut(u.Subject, "/")
	a.Lead = fmt.Sprintf("%s signed in with %s %s. Groups: %s.", escape.Lines(cmp.Or(u.Name, "They")), provider,
		ui.OnTime(u.SignedInAt.AsTime(), r.Now()), escape.Lines(groupsOf(u))) + escape.Lines(access.StandingText(u))
	a.Links, a.Roles = accountLinks(u), adminRoles(r, u.Subject)
	if u.Blocked {
		if block := r.View.Keyring.BlockOf(&identity.Identity{Subject: u.Subject, Email: u.Email}); block != nil {
			a.Lead += " " + r.DescribeBlock(block)
		}
		a.State = ui.Cell{State: ui.Bad, Text: "blocked"}
	}

	switch hint := r.RoleHint(keyring.Operator, "unblock users"); {
	case u.Blocked && hint != "":
		a.Lead += " " + hint
	case u.Blocked:
		a.Block = &ui.Action{Text: "Unblock user…", Class: "quiet",
			URL: "/sessions/unblock?user=" + url.QueryEscape(u.Subject)}
	case r.HasRole(keyring.Operator):
		a.Block = &ui.Action{Text: "Block user…", Class: ui.DangerButton,
			URL: "/sessions/block?user=" + url.QueryEscape(access.UserName(u))}
	}
	return a
}

// adminRoles describes an account's admin roles, based on the groups and email address of its last sign-in.
func adminRoles(r *web.Request, subject string) string {
	known, err := r.Directory(r.Context())
	if err != nil {
		return "" // listAccess has already reported the error
	}

	for _, entry := range known.Find(subject) {
		if entry.Subject == subject {
			who := signins.IdentityOf(entry.SignIn().Identity)
			return r.AdminRoles(&who)
		}
	}
	return ""
}

func groupsOf(u *iapmeshv1.AccessUser) string {
	switch {
	case u.GroupsUnknown && u.GroupsCause != "":
		reason, _ := identity.DescribeGroupsCause(u.GroupsCause)
		return "unknown, because " + reason
	case u.GroupsUnknown:
		return "unknown"
	case u.GroupsIncomplete:
		return access.GroupsText(u.Groups) + ", and others that are unknown until the next sign-in"
	}
	return access.GroupsText(u.Groups)
}

// groupNamed resolves a group name with an optional provider. It returns "" unless exactly one group matches.
func groupNamed(r *web.Request, text string) string {
	if provider, _, found := strings.Cut(text, "/"); found && r.View.Config.Providers[provider] != nil {
		return text
	}
	found := slices.DeleteFunc(policyview.Groups(r),
		func(g string) bool { return !strings.HasSuffix(g, "/"+text) })
	if len(found) != 1 {
		return ""
	}
	return found[0]
}

// similar lists the routes, groups and users whose names contain text. If text is a URL, it searches for the
// URL's host.
func similar(r *web.Request, text string) []ui.Cell {
	if pasted, err := url.Parse(text); err == nil && pasted.Hostname() != "" {
		text = pasted.Hostname()
	}

	var out []ui.Cell
	search := directory.NewSearch(text)
	offer := func(kind string, link func(string) string, name, more string) {
		if len(out) < web.PageSize && search.In(name, more) {
			out = append(out, ui.Cell{Text: escape.Lines(name), Link: link(name), Small: kind})
		}
	}

	for _, route := range r.View.Config.Routes {
		offer("route", ui.RouteURL, route.Name, route.Title+" "+strings.Join(route.Hosts, " "))
	}
	for _, g := range policyview.Groups(r) {
		offer("group", ui.UserURL, g, "")
	}
	if known, err := r.Directory(r.Context()); err == nil { // listAccess has already reported any error
		for _, who := range known.All() {
			offer("user", ui.UserURL, cmp.Or(who.Email, who.Subject), who.Name())
		}
	}
	return out
}

// accountLinks links to lists that are filtered to one user. The filters are exact, because a text search for
// ana@example.com also finds diana@example.com.
func accountLinks(u *iapmeshv1.AccessUser) []ui.Cell {
	id, name := url.QueryEscape(u.Subject), url.QueryEscape(cmp.Or(u.Email, u.Subject))
	return []ui.Cell{
		{Text: "Their sessions", Link: "/sessions?user=" + id},
		{Text: "Their devices", Link: "/devices?user=" + id},
		{Text: "Their connections", Link: "/connections?user=" + id},
		{Text: "Their recordings", Link: "/recordings?user=" + id},
		{Text: "What they accessed", Link: "/audit?from=168h&user=" + name},
		{Text: "Their commands and statements", Link: ui.EventsURL("168h", "user", name)},
		{Text: "Where they were refused, and why", Link: "/audit?from=168h&answer=deny&user=" + name},
	}
}

// onRequestTables show who can request temporary access to a route.
type onRequestTables struct {
	Groups, Users *ui.Table
	More          string
}

func onRequest(r *web.Request, on *iapmeshv1.AccessOnRequest) *onRequestTables {
	if on == nil {
		return nil
	}
	out := &onRequestTables{Groups: &ui.Table{Columns: policyview.GroupColumns},
		Users: &ui.Table{Columns: []string{"User", "Can self-approve", "Can request", "Has access now",
			"Signed in"},
			Empty: "No user who signed in within the last 30 days would gain access through these groups."}}

	for _, g := range on.Groups {
		out.Groups.Add(policyview.GroupCells(g)...)
	}

	shown, pages := web.Paginate(r, "skip-requesters", on.Requesters)
	out.Users.Pages = pages
	for _, requester := range shown {
		name := cmp.Or(requester.Email, requester.Subject)
		atOnce := ui.Cell{Text: strings.Join(requester.AtOnce, ", ")}
		if atOnce.Text != "" {
			atOnce.State = ui.Warn
		}
		out.Users.Add(ui.Cell{Text: name, Link: ui.UserURL(name)}, atOnce,
			ui.Cell{Text: strings.Join(requester.OnApproval, ", ")},
			ui.YesOrNo(requester.HasAccess, ui.Off), ui.Cell{Text: ui.Time(requester.SignedInAt.AsTime(), r.Now())})
	}

	if more := on.WithoutApproval + on.WithApproval - uint64(len(on.Requesters)); more > 0 {
		out.Users.Empty = "The response is too large to list these users."
		out.More = ui.Count(more, "more user") + " can get access. Use the CLI to list more."
	}
	return out
}

// usageWithin is how long a page waits for the aggregators before it shows "Unknown".
const usageWithin = 5 * time.Second

// maxUsageResponse is the size limit for an aggregator's response to a review.
const maxUsageResponse = 256 << 20

// askUsage returns a function that queries one aggregator for last use.
func askUsage(r *web.Request) access.AskUsage {
	return func(
		ctx context.Context, aggregator *iapmeshv1.Node, req *iapmeshv1.ListLastOpenedRequest,
	) (*iapmeshv1.ListLastOpenedResponse, error) {
		n := r.View.Keyring.Nodes[aggregator.Id]
		if n == nil {
			return nil, fault.New(fault.Unavailable, "this node does not have the data yet")
		}
		conn, err := r.DialAggregator(n)
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		return iapmeshv1.NewUsageServiceClient(conn).ListLastOpened(ctx, req,
			grpc.MaxCallRecvMsgSize(maxUsageResponse))
	}
}

// addUsage adds last-use data from the aggregators to resp, and returns notes about any missing data.
func addUsage(r *web.Request, resp *iapmeshv1.ListAccessResponse, route string) (notes string) {
	nodes := r.Status().Nodes
	ctx, cancel := context.WithTimeout(r.Context(), usageWithin)
	defer cancel()
	access.AddUsage(ctx, resp, route, nodes, askUsage(r))
	return r.Humanize(strings.Join(resp.UsageNotes, " "))
}

// usageCells returns the "Last accessed" and "Used in 30 days" cells. Both are empty if the user has no
// access and has not used the route.
func usageCells(resp *iapmeshv1.ListAccessResponse, a *iapmeshv1.Access) (last, used ui.Cell) {
	now := resp.At.AsTime()
	switch auditread.LastUseOf(resp, a) {
	case auditread.UsedAt:
		last.Text = ui.Time(a.LastOpenedAt.AsTime(), now)
	case auditread.UseIrrelevant:
		return last, used
	case auditread.NotUsedSince:
		last.Text = "Not since " + ui.Time(resp.LogSince.AsTime(), now)
	default:
		last.Text = "Unknown"
	}

	switch a.Used {
	case iapmeshv1.AccessUsed_ACCESS_USED_YES:
		return last, ui.Cell{Text: "Yes"}
	case iapmeshv1.AccessUsed_ACCESS_USED_NO:
		return last, ui.Cell{State: ui.Warn, Text: "No"}
	}
	return last, ui.Cell{State: ui.Off, Text: "Unknown"}
}
