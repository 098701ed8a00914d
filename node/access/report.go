package access

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ReportRequest holds the inputs of [Mesh.Report].
type ReportRequest struct {
	Since time.Time               // the start of the period
	Nodes []*iapmeshv1.NodeStatus // the nodes in the mesh's status
	Ask   AskUsage
}

// Report reviews the access of all people and services to all routes. It needs a leader. If aggregators do
// not respond, it reports use as unknown. It returns Invalid unless the period starts in the past.
func (m *Mesh) Report(ctx context.Context, req ReportRequest) (*Report, error) {
	out := &Report{At: m.now().UTC().Truncate(time.Second), Since: req.Since.UTC().Truncate(time.Second),
		Rows: []ReportRow{}}
	if !out.Since.Before(out.At) {
		return nil, fault.New(fault.Invalid, "the period of a review must start in the past")
	}

	mesh, err := m.load(ctx)
	if err != nil {
		return nil, err
	}
	r := &reporter{out: out, grants: map[grantKey]*tracedGrant{}, usedRules: map[[2]string]bool{},
		evaluator: &evaluator{config: mesh.config, now: out.At, hasProxy: mesh.hasProxy, blocked: nobodyBlocked}}
	if len(mesh.regions) > 0 {
		r.evaluator.region = mesh.regions[max(0, slices.IndexFunc(mesh.regions, mesh.hasProxy))]
	}
	if r.history, err = m.ruleHistory(ctx, mesh.config); err != nil {
		return nil, fmt.Errorf("read the configuration history: %w", fault.FromStatus(err))
	}

	r.use = loadUse(ctx, req, out.Since)
	r.use.addOpenConnections(ctx, m.API, out.At)
	out.Incomplete = slices.Clone(r.use.missing)
	for _, text := range mesh.decoded.Gaps.Texts() {
		out.Incomplete = append(out.Incomplete, fmt.Sprintf("Not evaluated: %s. %s", text, skew.Advice))
	}

	people, err := m.reviewees(ctx, mesh.config, r.use)
	if err != nil {
		return nil, err
	}
	out.Notes = reportNotes(mesh.config, people)

	var routes []*reviewedRoute
	for _, route := range mesh.config.Routes {
		if !mesh.decoded.Gaps.Hide(route.Hosts...) {
			routes = append(routes, r.prepare(route))
		}
	}
	for _, who := range people {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		for _, route := range routes {
			r.addRows(who, route)
		}
	}
	for _, route := range routes {
		r.addUnusedRules(route.Route)
	}
	return out, nil
}

// reportNotes says what the mesh cannot know, however complete its records are.
func reportNotes(config *resource.Configuration, people []*reviewee) []string {
	notes := []string{"The mesh learns a person's groups at sign-in and keeps them for 30 days. Other members " +
		"of a group also have its access, but are listed only if a rule names them or they used a route in the " +
		"period. Get complete member lists from your identity provider.",
		"Records of the last minute may not have arrived yet."}
	if len(config.TemporaryGroups) > 0 {
		notes = append(notes, "Only current members of temporary groups are listed. To see who can request "+
			"access, run: iapmesh access --route ROUTE")
	}

	var partial []string
	for _, who := range people {
		if who.groupsUnknown {
			partial = append(partial, who.Name)
		}
	}
	if len(partial) > 0 {
		notes = append(notes, "These people may have more access, because some or all of their groups are "+
			"unknown: "+phrase.Some(partial, 10)+".")
	}
	return notes
}

// reporter builds the rows of one Report.
type reporter struct {
	out       *Report
	evaluator *evaluator
	history   *ruleHistory
	use       *useLog
	grants    map[grantKey]*tracedGrant
	usedRules map[[2]string]bool // by route and rule
}

// reviewedRoute caches the evaluation of one route.
type reviewedRoute struct {
	*resource.Route
	request policy.Request
	permits map[string][]*permit // by evaluator.sameAccess

	groupPermits map[string][]policy.GroupPermit // by the subject or email address that they name
}

// permit is one rule that lets a class of users access a route, with one account if the route has accounts.
type permit struct {
	policy.Term
	account string
	text    string // who the rule applies to, and its conditions
}

type grantKey struct {
	permit *permit
	names  string
}

// tracedGrant is a Grant together with the history of its rule.
type tracedGrant struct {
	Grant
	trace ruleTrace
}

func (r *reporter) prepare(route *resource.Route) *reviewedRoute {
	request := r.evaluator.request(route, &iapmeshv1.SignIn{Identity: new(iapmeshv1.UserIdentity)})
	request.Anonymous = false
	return &reviewedRoute{Route: route, request: *request, permits: map[string][]*permit{},
		groupPermits: r.evaluator.config.Policy.GroupPermits(route.Name)}
}

// permitsOf returns the rules that let a caller access a route.
func (r *reporter) permitsOf(who *identity.Identity, route *reviewedRoute) []*permit {
	if !route.Takes(who.Provider()) {
		return nil
	}
	a := r.evaluator
	class := a.sameAccess(route.Name, who)
	permits, known := route.permits[class]
	if known {
		return permits
	}

	request := route.request
	request.Principal = *who
	add := func(account string, answer policy.Access) {
		for _, term := range answer.Allow {
			text := Why(&iapmeshv1.Access{Now: true, Terms: terms(append([]policy.Term{term}, answer.Deny...))})
			permits = append(permits, &permit{Term: term, account: account, text: text})
		}
	}

	if answer := a.accessFor(route.Route, &request); route.Gateway() == "" {
		add("", answer)
	} else if len(answer.Allow) > 0 {
		for _, account := range a.accountsOf(route.Route) {
			add(account, a.accessAs(route.Route, &request, []string{account}))
		}
	}
	route.permits[class] = permits
	return permits
}

// addRows adds the rows of one person or service on one route.
func (r *reporter) addRows(who *reviewee, route *reviewedRoute) {
	caller := who.as(route.Route)
	first := len(r.out.Rows)
	for _, p := range r.permitsOf(caller, route) {
		r.addRow(who, caller, route, p)
	}

	if who.dormant {
		r.addNamedRows(who, route, first)
		r.addUsedRows(who, route.Route, first)
	}
}

func (r *reporter) addRow(who *reviewee, caller *identity.Identity, route *reviewedRoute, p *permit) {
	names := r.history.namesIn(p.Policy, caller, p.Groups, p.account)
	key := grantKey{p, strings.Join(names, "\n")}
	g := r.grants[key]
	if g == nil {
		g = r.grant(route.Route, p, names)
		r.grants[key] = g
	}

	row := ReportRow{Grantee: &who.Grantee, Grant: who.membershipGrant(&g.Grant, p.Groups),
		Account: route.accountOf(caller, p)}
	r.use.judge(&row, who.uses[route.Name], &g.trace, p)
	r.add(row, who.note)
}

// accountOf returns the name of the account that a permit gives a caller.
func (route *reviewedRoute) accountOf(caller *identity.Identity, p *permit) string {
	if p.account != policy.OwnAccount {
		return p.account
	}
	name, _ := route.OwnAccount(caller)
	return name
}

// hasRow reports whether a row from index first on has the rule and the account. An empty value matches any.
func (r *reporter) hasRow(first int, rule, account string) bool {
	return slices.ContainsFunc(r.out.Rows[first:], func(row ReportRow) bool {
		return (rule == "" || row.Rule == rule) && (account == "" || row.Account == account)
	})
}

// addNamedRows adds the rules that name a dormant person, but that also require a group. The mesh no longer
// knows the person's groups, so it tries each group in the rule, and then all of them. The person's other
// rows start at index first.
func (r *reporter) addNamedRows(who *reviewee, route *reviewedRoute, first int) {
	email := strings.ToLower(who.identity.Email)
	for _, named := range slices.Concat(route.groupPermits[who.Subject], route.groupPermits[email]) {
		standing := slices.DeleteFunc(slices.Clone(named.Groups), func(group string) bool {
			return strings.HasPrefix(group, identity.TemporaryPrefix)
		})

		for _, groups := range append(slices.Collect(slices.Chunk(standing, 1)), standing) {
			member := *who.as(route.Route)
			member.Groups = groups
			for _, p := range r.permitsOf(&member, route) {
				if p.Policy == named.Policy && !r.hasRow(first, p.Policy, route.accountOf(&member, p)) {
					r.addRow(who, &member, route, &permit{Term: p.Term, account: p.account, text: "if still " + p.text})
				}
			}
		}
	}
}

// addUsedRows adds the other rules that a dormant person used in the period. The person's other rows start at
// index first.
func (r *reporter) addUsedRows(who *reviewee, route *resource.Route, first int) {
	for _, o := range who.uses[route.Name] {
		at := state.Time(o.At)
		if at.Before(r.out.Since) {
			continue
		}
		rule := r.history.ruleToday(route.Name, o.Policy, at)
		if r.hasRow(first, rule, o.Account) {
			continue
		}

		p := &permit{Policy: rule, account: o.Account, text: "a rule that is unknown or no longer exists"}
		for _, term := range r.evaluator.config.Policy.Terms(route.Name) {
			if term.Policy == rule {
				p.text = "if still " + ruleText(term)
			}
		}
		g := r.grant(route, p, r.history.namesIn(rule, nil, nil, ""))
		row := ReportRow{Grantee: &who.Grantee, Grant: &g.Grant, Account: o.Account}
		r.use.judge(&row, who.uses[route.Name], &g.trace, p)
		r.add(row, who.note)
	}
}

// addUnusedRules adds a row for each of a route's allow rules that nobody is known to have used.
func (r *reporter) addUnusedRules(route *resource.Route) {
	nobody := &Grantee{Kind: KindRule}
	for _, term := range r.evaluator.config.Policy.Terms(route.Name) {
		if term.Forbid || r.usedRules[[2]string{route.Name, term.Policy}] {
			continue
		}

		p := &permit{Term: term, text: ruleText(term)}
		g := r.grant(route, p, r.history.namesIn(term.Policy, nil, nil, ""))
		row := ReportRow{Grantee: nobody, Grant: &g.Grant}
		r.use.judge(&row, r.use.byRoute[route.Name], &g.trace, p)
		if row.Used != UsedYes {
			r.add(row, "")
		}
	}
}

func ruleText(term policy.Term) string {
	return Why(&iapmeshv1.Access{Now: true, Terms: terms([]policy.Term{term})})
}

// grant describes a permit, and finds the change that added the given names to its rule.
func (r *reporter) grant(route *resource.Route, p *permit, names []string) *tracedGrant {
	g := &tracedGrant{Grant: Grant{Route: route.Name, Rule: p.Policy, Why: p.text},
		trace: r.history.trace(p.Policy, names)}
	g.trace.describe(&g.Grant)
	return g
}

func (r *reporter) add(row ReportRow, note string) {
	if row.Note == "" || note == "" {
		row.Note = cmp.Or(note, row.Note)
	} else {
		row.Note = note + "; " + row.Note
	}
	if row.Used == UsedYes {
		r.usedRules[[2]string{row.Route, row.Rule}] = true
	}

	if len(r.out.Rows) == cap(r.out.Rows) { // append grows a large slice in small steps, and copies it each time
		r.out.Rows = slices.Grow(r.out.Rows, len(r.out.Rows))
	}
	r.out.Rows = append(r.out.Rows, row)
}
