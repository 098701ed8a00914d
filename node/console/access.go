package console

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/internal/directory"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const whoIsCounted = "Only users who signed in within the last 30 days are counted, because other users' " +
	"groups are unknown."

// Load is the view of this page, for package access.
func (v *visit) Load() *state.View { return v.view }

// listAccess is answered by this node, as every control node can: so it works without a leader.
func (v *visit) listAccess(req *iapmeshv1.ListAccessRequest) (*iapmeshv1.ListAccessResponse, error) {
	return access.New(access.Config{Views: v, Users: v, Region: v.regionOf(v.cfg.NodeID), Now: v.cfg.Now}).
		ListAccess(v.r.Context(), req)
}

func routeLink(name string) string { return "/access/route/" + url.PathEscape(name) }

func refusalsLink(route string) string {
	return "/audit?answer=deny&from=168h&route=" + url.QueryEscape(route)
}

func (v *visit) routes() (*screen, error) {
	all := v.view.Config.Routes
	shown, pages := pageOf(v, "skip", all)
	data := &table{Caption: whoIsCounted, Empty: "No routes yet. Add an application to create one.",
		Columns: []string{"Route", "Who has access", "Upstreams", "#Users"}, Pages: pages}
	for _, r := range shown {
		resp, err := v.listAccess(&iapmeshv1.ListAccessRequest{Route: r.Name, Limit: 1})
		if err != nil {
			return nil, err
		}
		data.add(routeWithHosts(r.Name, access.Addresses(r)),
			whoMay(v.view.Config.Policy.Terms(r.Name)), v.health(r), usersCell(resp))
	}
	return &screen{Section: "Access", Title: "Who can access what", Heading: "Who can access what", Data: data,
		Lead:    count(len(all), "route") + " under the current policies. Access is denied by default.",
		Command: "iapmesh get routes"}, nil
}

// usersCell counts who may open a route, and who can get access.
func usersCell(resp *iapmeshv1.ListAccessResponse) cell {
	var more []string
	if n := resp.OnRequest.GetWithoutApproval(); n > 0 {
		more = append(more, number(n)+" can self-approve")
	}
	if n := resp.OnRequest.GetWithApproval(); n > 0 {
		more = append(more, number(n)+" can request access")
	}
	return cell{Text: number(resp.Allowed), Small: strings.Join(more, ", ")}
}

// health says if the upstreams of a route answer.
func (v *visit) health(r *resource.Route) cell {
	if v.upstreams == nil {
		v.upstreams = access.UpstreamsIn(v.status())
	}
	state, text := access.Health(v.upstreams(r))
	switch {
	case state == "":
		return cell{State: off, Text: "none"}
	case v.noLeader:
		return cell{State: off, Text: "unknown"}
	case state == access.Unreported:
		return cell{State: off, Text: text}
	case state == access.Failing:
		return cell{State: bad, Text: "failing", Small: text}
	}
	return cell{State: good, Text: text}
}

func answerCell(a *iapmeshv1.Access) cell {
	switch a.Answer {
	case iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES:
		return cell{State: good, Text: "Yes"}
	case iapmeshv1.AccessAnswer_ACCESS_ANSWER_DEPENDS:
		return cell{State: warning, Text: "It depends"}
	}
	return cell{State: off, Text: "No"}
}

func effectCell(deny bool) cell {
	if deny {
		return cell{Text: "Refuses", Small: "overrides any allow"}
	}
	return cell{Text: "Allows"}
}

type routePage struct {
	Name            string
	Problems        []problem
	Policies, Users *table
	OnRequest       *onRequestTables
	Traffic         *routeTraffic
	Facts           []cell
	More            string
	UsageNotes      string
}

func (v *visit) route() (*screen, error) {
	req := &iapmeshv1.ListAccessRequest{Route: v.r.PathValue("route")}
	resp, err := v.listAccess(req)
	if err != nil {
		return nil, err
	}
	r, now := v.view.Config.Route(req.Route), v.cfg.Now()
	data := routePage{Problems: v.problemsOf(r.Name), UsageNotes: v.addUsage(resp, r.Name),
		OnRequest: v.onRequest(resp.OnRequest),
		Policies: &table{Columns: []string{"Policy", "Effect", "Who", "Conditions"},
			Empty: "No policy allows anything."},
		Users: &table{
			Columns: []string{"User", "Has access", "Because", "Signed in", "Last accessed", "Used in 30 days"},
			Caption: whoIsCounted + " Other members of these groups may also have access.",
			Empty:   "No user who signed in within the last 30 days has access."}}
	requirements := configedit.Requirements(v.view.Config, r.Name)
	for _, t := range resp.Terms {
		name := v.policyCell(t.Policy)
		name.Wraps = true // leave room for the conditions
		if ref := (resource.Ref{Kind: "Policy", Name: t.Policy}); slices.Contains(requirements, ref) {
			name.Link, name.Small, name.SmallLink = resourceLink(ref), "Delete…", resourceLink(ref)+"/delete"
		}
		data.Policies.add(name, effectCell(t.Deny), cell{Text: capital(t.Who), Wraps: true}, conditionsCell(t.When))
	}
	for i, u := range resp.Users {
		name, row := access.UserName(u), resp.Access[i]
		last, used := usageCells(resp, row)
		data.Users.add(cell{Text: name, Link: userLink(name)}, answerCell(row),
			summaryCell(v.rules(access.Why(row))),
			cell{Text: when(u.SignedInAt.AsTime(), now)}, last, used)
	}
	data.Users.Rows, data.Users.Pages = pageOf(v, "skip", data.Users.Rows)
	if more := resp.Allowed - uint64(len(resp.Users)); more > 0 {
		data.More = count(more, "more user") + " can access this route. Use the CLI to list more."
	}
	data.Traffic = v.routeTraffic(r)
	data.Name = r.Name
	health := v.health(r)
	health.Label = "Upstreams"
	data.Facts = []cell{{Label: "Address", Text: strings.Join(access.Addresses(r), ", ")}, health}
	if r.Title != "" {
		data.Facts = slices.Insert(data.Facts, 0, cell{Label: "Title", Text: r.Title})
	}
	if unused := access.Unused(resp.Access); unused > 0 {
		data.Facts = append(data.Facts, cell{Label: "Not used in 30 days", State: warning,
			Text: "by " + number(unused) + " of " + count(len(resp.Users), "user")})
	}
	if contact := cmp.Or(r.Contact, v.view.Config.Settings.Contact); contact != "" {
		data.Facts = append(data.Facts, cell{Label: "Contact", Text: contact})
	}
	data.Facts = append(data.Facts, cell{Label: "Audit log", Text: "Refused requests in the last 7 days",
		Link: refusalsLink(r.Name)})
	return &screen{Section: "Access", Title: "Who can access " + r.Name, Data: data, Lead: r.Description,
		Heading: access.RouteHeadline(r.Name, resp),
		Command: "iapmesh access --route " + r.Name}, nil
}

type userPage struct {
	Query    string
	Accounts []account
	Similar  []cell // for a text that names nobody

	UsageNotes string
}

// account is what one account of a user may open. Several can have the same e-mail address.
type account struct {
	Heading, Lead string // empty for the only one: the page says it
	Routes        *table
	Links         []cell
}

// user answers the search box: for a user, for groups, or for a route.
func (v *visit) user() (*screen, error) {
	text := strings.TrimSpace(v.r.URL.Query().Get("q"))
	if v.view.Config.Route(text) != nil {
		return nil, elsewhere(routeLink(text))
	}
	data := userPage{Query: text}
	s := &screen{Section: "Access", Title: "What " + printable(text) + " can access", Data: &data,
		Command: "iapmesh access " + argument(text)}
	resp, err := v.listAccess(&iapmeshv1.ListAccessRequest{User: text})
	noUser := fault.Is(err, fault.NotFound) || fault.Is(err, fault.Invalid)
	if group := v.groupNamed(text); noUser && group != "" {
		resp, err = v.listAccess(&iapmeshv1.ListAccessRequest{Groups: []string{group}})
		s.Command = "iapmesh access --group " + word(group)
	}
	if fault.Is(err, fault.NotFound) || fault.Is(err, fault.Invalid) {
		s.Heading, data.Similar = "No user, group or route is named “"+printable(text)+"”", v.similar(text)
		s.Lead = "The mesh knows only users who signed in within the last 30 days. For anyone else, search for " +
			"their group, such as okta/finance."
		return s, nil
	}
	if err != nil {
		return nil, err
	}
	data.UsageNotes = v.addUsage(resp, "")
	for _, u := range resp.Users {
		data.Accounts = append(data.Accounts, v.accountOf(u, resp))
	}
	s.Heading = fmt.Sprintf("%s has %d accounts", printable(text), len(data.Accounts))
	if len(data.Accounts) > 1 && len(resp.Warnings) > 0 {
		s.Heading, s.Lead = printable(text)+" has multiple accounts", sentence(resp.Warnings[0])
	}
	if only := &data.Accounts[0]; len(data.Accounts) == 1 {
		s.Heading, s.Lead, only.Heading = only.Heading, only.Lead, ""
	}
	return s, nil
}

func (v *visit) accountOf(u *iapmeshv1.AccessUser, resp *iapmeshv1.ListAccessResponse) account {
	a := account{Lead: printable(access.SignInText(u)),
		Routes: &table{Columns: []string{"Route", "Has access", "Because"},
			Caption: "These results come from the same policy engine that " +
				"authorizes requests.", Empty: "No routes yet."}}
	if u.SignedInAt != nil { // else it stands for a group, which has no records
		a.Routes.Columns = append(a.Routes.Columns, "Last accessed", "Used in 30 days")
	}
	for _, row := range resp.Access {
		if row.Subject != u.Subject {
			continue
		}
		why := summaryCell(v.reasonInWords(access.Why(row)))
		last, used := usageCells(resp, row)
		cells := []cell{{Text: row.Route, Link: routeLink(row.Route)}, answerCell(row), why, last, used}
		a.Routes.add(cells[:len(a.Routes.Columns)]...)
	}
	a.Heading = printable(access.UserName(u) + " " + access.MayOpenText(u, resp.Access))
	a.Routes.Rows, a.Routes.Pages = pageOf(v, "skip", a.Routes.Rows)
	if u.SignedInAt == nil {
		return a
	}
	provider, _, _ := strings.Cut(u.Subject, "/")
	a.Lead = fmt.Sprintf("%s signed in with %s %s. Groups: %s.", printable(cmp.Or(u.Name, "They")), provider,
		on(u.SignedInAt.AsTime(), v.cfg.Now()), printable(groupsOf(u))) + printable(access.StandingText(u))
	if u.Blocked {
		a.Lead += " An administrator has blocked this account."
	}
	subject := url.QueryEscape(access.UserName(u))
	a.Links = accountLinks(u)
	if !u.Blocked {
		a.Links = append(a.Links, cell{Text: "Block them…", Link: "/sessions/block?user=" + subject})
	}
	return a
}

func (v *visit) reasonInWords(reason string) string {
	return v.rules(strings.Replace(reason, "default deny; ", "no policy allows it; ", 1))
}

func groupsOf(u *iapmeshv1.AccessUser) string {
	switch {
	case u.GroupsUnknown:
		return "unknown"
	case u.GroupsIncomplete:
		return access.GroupsText(u.Groups) + ", and others that are unknown until the next sign-in"
	}
	return access.GroupsText(u.Groups)
}

// groupNamed returns the group that a text names, with or without its provider; empty if it names none, or
// several.
func (v *visit) groupNamed(text string) string {
	if provider, _, found := strings.Cut(text, "/"); found && v.view.Config.Providers[provider] != nil {
		return text
	}
	found := slices.DeleteFunc(v.groups(), func(g string) bool { return !strings.HasSuffix(g, "/"+text) })
	if len(found) != 1 {
		return ""
	}
	return found[0]
}

// groups lists those that policies name.
func (v *visit) groups() []string {
	var all []string
	for _, provider := range slices.Sorted(maps.Keys(v.view.Config.Providers)) {
		all = append(all, v.view.Config.Policy.Groups(provider)...)
	}
	for _, name := range slices.Sorted(maps.Keys(v.view.Config.TemporaryGroups)) {
		all = append(all, identity.TemporaryPrefix+name)
	}
	return all
}

// similar lists routes, groups and users that have a text in their name.
func (v *visit) similar(text string) []cell {
	var out []cell
	search := directory.NewSearch(text)
	offer := func(kind string, link func(string) string, name, more string) {
		if len(out) < rowsOnPage && search.In(name, more) {
			out = append(out, cell{Text: printable(name), Link: link(name), Small: kind})
		}
	}

	for _, r := range v.view.Config.Routes {
		offer("route", routeLink, r.Name, r.Title+" "+strings.Join(r.Hosts, " "))
	}
	for _, g := range v.groups() {
		offer("group", userLink, g, "")
	}
	if known, err := v.Directory(v.r.Context()); err == nil { // listAccess has reported an error
		for _, who := range known.All() {
			offer("user", userLink, cmp.Or(who.Email, who.Subject), who.Name())
		}
	}
	return out
}

type requestPage struct {
	Again, Today cell
	Notes        []string
	Advice       []string
	Nearest      string
	Conditions   *table
	Others       *table
	Facts        []cell
	Links        []cell
}

// request explains why a request got its answer.
func (v *visit) request() (*screen, error) {
	v.recordSearch(audit.ActionSearch, &iapmeshv1.QueryRequest{RequestId: v.r.PathValue("request")})

	v.needsLeader = true
	mesh, done := v.mesh()
	defer done()
	e, err := mesh.Explain(v.r.Context(), v.r.PathValue("request"))
	if err != nil {
		return nil, err
	}
	v.inProtocolWords(e)
	// The same answer has no mark: a green one above a refusal would read as "allowed".
	states := map[access.Result]string{access.Different: bad, access.Unknown: warning}
	data := requestPage{Again: cell{Text: v.rules(v.forPeople(e.Again.Text)), State: states[e.Again.Result]},
		Today:      cell{Text: v.rules(v.forPeople(e.Today.Text))},
		Conditions: &table{Columns: []string{"The policy requires", "The request had", "Matches"}},
		Others:     &table{Columns: []string{"Policy", "Effect", "Applies", "Why"}}}
	for _, text := range e.Notes {
		data.Notes = append(data.Notes, v.forPeople(text))
	}
	for _, text := range e.Advice {
		data.Advice = append(data.Advice, v.rules(printable(text)))
	}
	for i, r := range e.Rules {
		if i > 0 {
			data.Others.add(v.policyCell(r.Policy), effectCell(r.Deny), yesOrNo(r.Applies, off),
				cell{Text: policyText(r.Why)})
			continue
		}
		if data.Nearest = "Closest matching policy: " + v.rules(r.Policy); r.Applies {
			data.Nearest = "Deciding policy: " + v.rules(r.Policy)
		}
		if id := v.policyCell(r.Policy).Small; id != "" {
			data.Conditions.Caption = "In the CLI, this policy is named " + id + "."
		}
		for _, c := range r.Conditions {
			data.Conditions.add(cell{Text: policyText(c.Asks)}, cell{Text: durationsInWords(c.Had)},
				yesOrNo(c.Met, bad))
		}
	}
	for _, f := range e.Facts {
		isID := len(f.Value) > 20 && !strings.ContainsAny(f.Value, " @")
		if f.Value == e.Record.Reason {
			f.Value = v.reasonInWords(f.Value)
		}
		data.Facts = append(data.Facts, cell{Label: strings.ToUpper(f.Name[:1]) + f.Name[1:],
			Text: v.forPeople(f.Value), Code: isID, Copy: f.Value == e.Record.RequestID})
	}
	record := e.Record
	if e.Recorded {
		data.Links = append(data.Links,
			cell{Text: "Show its activity", Link: eventsLink("all", "request", url.QueryEscape(record.RequestID))})
	}
	if e.Recorded && v.may(keyring.Owner) {
		data.Links = append(data.Links, cell{Text: "Show the recording", Link: recordingLink(record.RequestID)})
	}
	if record.Actor.Subject != "" {
		data.Links = append(data.Links, cell{Text: "What this " +
			"user can access", Link: userLink(record.Actor.Subject)})
	}
	if v.view.Config.Route(record.Route) != nil {
		data.Links = append(data.Links, cell{Text: "Who can access " +
			record.Route, Link: routeLink(record.Route)})
	}
	return &screen{Section: "Audit", Title: "Request details", Data: data,
		Heading: v.rules(printable(e.Headline)),
		Lead: fmt.Sprintf("%s, %s, in %s.", printable(e.Request), exactly(record.Time, v.cfg.Now()),
			record.Region),
		Command: "iapmesh explain " + argument(record.RequestID)}, nil
}

func yesOrNo(yes bool, otherwise string) cell {
	if yes {
		return cell{State: good, Text: "Yes"}
	}
	return cell{State: otherwise, Text: "No"}
}
