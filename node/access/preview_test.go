package access_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// dryRun returns the response that the leader would give to a dry run of the given configuration.
func (l *fakeLeader) dryRun(t testing.TB, yaml string) *iapmeshv1.ApplyResponse {
	t.Helper()
	out := &iapmeshv1.ApplyResponse{ManifestDigest: newMesh(t, yaml).view.Config.Digest[:]}
	changes := map[string]*iapmeshv1.ResourceChange{}
	for i, r := range slices.Concat(l.resources.Resources, parse(t, yaml)) {
		ch := changes[r.Kind+r.Name]
		if ch == nil {
			ch = &iapmeshv1.ResourceChange{Kind: r.Kind, Name: r.Name, Action: "update"}
			changes[r.Kind+r.Name], out.Changes = ch, append(out.Changes, ch)
		}
		if i < len(l.resources.Resources) {
			ch.Before = r.Spec
		} else if ch.After = r.Spec; bytes.Equal(ch.Before, ch.After) {
			ch.Action = "unchanged"
		}
	}

	return out
}

// effects renders a preview as its headline and one line for each effect: + for a gain, - for a loss, ? if
// it is unclear.
func effects(p *access.Preview) []string {
	out := []string{p.Headline}
	for i, list := range [][]access.Effect{p.Gains, p.Losses, p.Unclear} {
		for _, e := range list {
			out = append(out, fmt.Sprintf("%c%s: %s: %s", "+-?"[i], e.Route, e.Who(), e.Example))
		}
	}
	return out
}

func leaderWithStaff(t *testing.T, yaml string) *fakeLeader {
	t.Helper()
	l := newLeader(t, yaml, "okta/mallory")
	for name, groups := range map[string][]string{"ana": {"okta/finance"}, "aud": {"okta/auditors"}, "eve": {"okta/eng"},
		"mallory": {"okta/finance"}} {
		l.signIn(name+"@example.com", identity.Identity{Subject: "okta/" + name, Groups: groups})
	}
	return l
}

const cedarPolicyPrefix = "---\nkind: Policy\nname: p\ncedar: |\n  @id(\"p\") "

const denyInvoicePDFs = cedarPolicyPrefix + `forbid (principal, action in Action::"http", resource == Route::"billing") ` +
	`when { context.http.path like "/inv*7*" && context.http.path like "/*ces/*.pdf" };` + "\n"

func TestPreviewReportsWhoGainsAndLosesAccess(t *testing.T) {
	t.Parallel()
	const before = moreRoutes + "groups: [none]\n"
	replace := func(old, next string) string { return strings.Replace(before, old, next, 1) }

	for name, tc := range map[string]struct {
		after string
		want  []string
	}{
		"another group": {replace("[okta/finance]", "[okta/eng]"), []string{
			"This change grants access to billing for 1 user and removes access to billing for 1 user",
			"+billing: 1 user: eve@example.com; anybody in okta/eng: GET billing.example.com/",
			"-billing: 1 user: ana@example.com; anybody in okta/finance: GET billing.example.com/"}},
		"named users": {replace("[okta/finance]},", "[okta/finance]}, {emails: [eve@example.com, new@example.com]},"), []string{
			"This change grants access to billing for 1 user",
			"+billing: 1 user: eve@example.com; new@example.com: GET billing.example.com/"}},
		"another upstream": {replace("10.0.0.5", "10.0.0.55"), []string{
			"No one was found to gain or lose access"}},
		"a smaller network": {replace("10.0.0.0/8", "10.0.0.0/16"), []string{
			"This change limits access to warehouse for 1 user",
			"-warehouse: 1 user: eve@example.com; anybody in okta/eng: GET any.warehouse.example.com/stock from 10.255.255.255"}},
		"a day less": {replace("mon-fri", "mon-thu"), []string{
			"This change limits access to billing for 1 user",
			"-billing: 1 user: aud@example.com; anybody in okta/auditors: GET billing.example.com/ on Friday, 2026-11-27T08:00:00Z"}},
		"a second factor": {replace("[okta/finance]}", "[okta/finance], mfa: 1h}"), []string{
			"This change limits access to billing for 1 user",
			"-billing: 1 user: ana@example.com; anybody in okta/finance: GET billing.example.com/"}},
		"a deny for a group": {replace("paths: [/admin/]", "paths: [/admin/, /pay/]"), []string{
			"This change limits access to billing for anybody in okta/auditors and okta/contractors, anybody in okta/contractors and okta/finance",
			"-billing: anybody in okta/auditors and okta/contractors: GET billing.example.com/pay",
			"-billing: anybody in okta/contractors and okta/finance: GET billing.example.com/pay"}},
		"open to anyone": {replace("allow: [{groups: [okta/eng], ips: [10.0.0.0/8]}]", "allow: [{anyone: true}]"), []string{
			"This change grants access to warehouse for anyone, without a sign-in",
			"+warehouse: 3 users and 1 service: ana@example.com, aud@example.com, mallory@example.com, service/backup; anyone, without a sign-in: GET any.warehouse.example.com/stock",
			"+warehouse: 1 user: eve@example.com; anybody in okta/eng: GET any.warehouse.example.com/stock"}},
		"a domain": {replace("[{groups: [okta/finance]},", "[{groups: [okta/finance]}, {domains: [partner.example]},"), []string{
			"This change grants access to billing for anybody at partner.example",
			"+billing: anybody at partner.example: GET billing.example.com/"}},
		"a route within another": {before + "---\nkind: Route\nname: pay\nhosts: [billing.example.com]\npath: /pay\n" +
			"upstreams: [{url: http://10.0.0.5:8080}]\nidentity_providers: [okta]\nallow: [{users: [okta/aud]}]\n", []string{
			"This change expands access to pay for 1 user and removes access to pay for 1 user",
			"+pay: 1 user: aud@example.com: GET billing.example.com/pay on Tuesday, 2026-11-24T17:00:00Z",
			"-pay: 1 user: ana@example.com; anybody in okta/finance: GET billing.example.com/pay",
			"-pay: anybody in okta/auditors: GET billing.example.com/pay"}},
		"another host": {replace("[db.example.com]", "[sql.example.com]"), []string{
			"This change grants access to db for 1 user and removes access to db for 1 user",
			"+db: 1 user: eve@example.com; anybody in okta/eng: CONNECT sql.example.com:5432",
			"-db: 1 user: eve@example.com; anybody in okta/eng: CONNECT db.example.com:5432"}},
		"a new name": {replace("name: db", "name: sql"), []string{
			"No one was found to gain or lose access"}},
		"a service is gone": {strings.Replace(replace(", {services: [backup]}", ""), "---\nkind: Service\nname: backup\ngroups: [none]\n", "", 1), []string{
			"This change removes access to 2 routes for 1 service",
			"-menu: 1 service: service/backup: GET menu.example.com/",
			"-vault: 1 service: service/backup: GET vault.example.com/"}},
		"a policy for all routes": {before + cedarPolicyPrefix + `forbid (principal == User::"okta/eve", action, resource);` + "\n", []string{
			"This change removes access to 3 routes for 1 user",
			"-db: 1 user: eve@example.com: CONNECT db.example.com:5432",
			"-vault: 1 user: eve@example.com: GET vault.example.com/, signed in by mfa",
			"-warehouse: 1 user: eve@example.com: GET any.warehouse.example.com/stock from 10.0.0.0"}},
		"a pattern": {before + cedarPolicyPrefix + `forbid (principal, action in Action::"http", resource == Route::"billing") when { context.http.path like "*.pdf" };` + "\n", []string{
			"This change limits access to billing for 2 users",
			"-billing: 1 user: aud@example.com; anybody in okta/auditors: GET billing.example.com/.pdf",
			"-billing: 1 user: ana@example.com; anybody in okta/finance: GET billing.example.com/.pdf"}},
		"a deny for a domain": {replace("deny: [", "deny: [{domains: [partner.example]}, "), []string{
			"This change removes access to billing for anybody at partner.example (if in okta/auditors), anybody at partner.example (if in okta/finance)",
			"-billing: anybody at partner.example (if in okta/auditors): GET billing.example.com/",
			"-billing: anybody at partner.example (if in okta/finance): GET billing.example.com/"}},
		"patterns that no sample fits": {before + denyInvoicePDFs, []string{
			"Different policies would apply, but no request was found that gets a different decision (not proven)",
			"?billing: 1 user: aud@example.com; anybody in okta/auditors: ",
			"?billing: 1 user: ana@example.com; anybody in okta/finance: "}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := leaderWithStaff(t, before)
			p, err := l.client().Preview(t.Context(), l.dryRun(t, tc.after), access.RequestsDecided)
			if err != nil {
				t.Fatal(err)
			}
			if d := cmp.Diff(tc.want, effects(p)); d != "" {
				t.Error(d)
			}
		})
	}
}

// The leader hides a stored private key from viewers.
func TestPreviewReportsLossesDespiteRedactedField(t *testing.T) {
	t.Parallel()
	const keyed = "---\nkind: Route\nname: keyed\nhosts: [k.example.com]\nanswer: {status: 200, text: SECRET}\n"
	l := leaderWithStaff(t, routes+keyed)
	change := l.dryRun(t, strings.Replace(routes, "[okta/finance]", "[okta/eng]", 1)+keyed)
	change.Changes = slices.DeleteFunc(change.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Name == "keyed" })

	for _, r := range l.resources.Resources {
		if r.Name == "keyed" {
			hash := resource.HashOf(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec)
			l.resources.Hashes = map[string][]byte{"Route/keyed": hash[:]}
			r.Spec = []byte(strings.Replace(string(r.Spec), "SECRET", "hidden", 1))
		}
	}

	if p, err := l.client().Preview(t.Context(), change, 0); err != nil || len(p.Losses) == 0 {
		t.Errorf("Preview = %+v, %v; want losses despite the hidden field", p, err)
	}
}

// No generated test request matches both patterns, but a recorded request does.
func TestRecordedRequestsRevealLossesThatTestRequestsMiss(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, routes)
	pdf := func(r *audit.Record) { r.Path = "/invoices/7.pdf" }
	l.log.records = []audit.Record{l.allowed(pdf), l.allowed(), l.allowed(pdf), l.allowed(pdf),
		l.allowed(pdf, func(r *audit.Record) { r.Node = "n3" }),
		l.allowed(pdf, func(r *audit.Record) { r.Actor.Subject = "okta/invented" }),
		l.allowed(pdf, func(r *audit.Record) { r.Detail = map[string]string{"from_node": "px-2"} })}

	change := l.dryRun(t, routes+denyInvoicePDFs)
	p, err := l.client().Preview(t.Context(), change, 6)
	if err != nil {
		t.Fatal(err)
	}

	want := []access.Affected{{Name: "ana@example.com", Subject: "okta/ana", Requests: 2, Last: now.Add(-time.Hour)}}
	if len(p.Losses) != 1 || !cmp.Equal(p.Losses[0].Users, want) || p.Requests != 3 ||
		slices.ContainsFunc(p.Unclear, func(e access.Effect) bool { return strings.Contains(e.Who(), "ana@") }) {
		t.Errorf("preview = %+v, want 3 requests replayed, one loss for ana with 2 requests, and nothing unclear for her",
			p)
	}
	if d := cmp.Diff([]string{"Only the newest 6 of 7 recorded requests were read, going back to 2026-11-24T08:00:00Z.",
		"Not re-evaluated: 1 request from users with no known sign-in.",
		`Not proven: Route/billing: the search cannot cover every case of context.http.path like "/inv*7*" in p.`}, p.Notes); d != "" {
		t.Error(d)
	}
}

// A Kubernetes exec starts with a GET request, but counts as a POST once the route is marked as a
// Kubernetes route.
func TestPreviewShowsReadOnlyUsersLosingKubernetesExec(t *testing.T) {
	t.Parallel()
	before := strings.Replace(routes, "[okta/finance]}", "[okta/finance], methods: read}", 1)
	l := leaderWithStaff(t, before)
	const pod = "/api/v1/namespaces/shop/pods/web"
	l.log.records = []audit.Record{l.allowed(func(r *audit.Record) { r.Path = pod + "/exec" }),
		l.allowed(func(r *audit.Record) { r.Path = pod + "/log" })}

	change := l.dryRun(t, strings.Replace(before, "name: billing", "name: billing\nkubernetes: {}", 1))
	p, err := l.client().Preview(t.Context(), change, access.RequestsDecided)
	if err != nil {
		t.Fatal(err)
	}

	want := []access.Affected{{Name: "ana@example.com", Subject: "okta/ana", Requests: 1, Last: now.Add(-time.Hour)}}
	if len(p.Losses) != 1 || !cmp.Equal(p.Losses[0].Users, want) || !strings.Contains(p.Losses[0].Example, "/exec") ||
		!slices.Contains(p.Unjudged, "kubernetes of Route/billing") {
		t.Errorf("preview = %+v, want ana to lose the one exec request, and the kubernetes field listed as not evaluated",
			p)
	}
}

func TestPreviewWorksWithoutAggregator(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, routes)
	change := l.dryRun(t, strings.Replace(routes, "okta/finance", "okta/hr", 1))

	for why, aggregators := range map[string][]access.Aggregator{"the mesh has no aggregator": nil,
		"aggregator agg-1: connection refused": {{Name: "agg-1", Client: &fakeAuditLog{down: true}}},
		"aggregator agg-1: timed out":          {{Name: "agg-1", Client: &fakeAuditLog{hangs: true}}}} {
		m := l.client()
		if m.Aggregators = aggregators; strings.HasSuffix(why, "timed out") {
			m.Patience = time.Millisecond
		}

		p, err := m.Preview(t.Context(), change, access.RequestsDecided)
		if err != nil || len(p.Losses) == 0 || !slices.Equal(p.Notes, []string{"No recorded requests were re-evaluated: " + why + "."}) {
			t.Errorf("Preview: error %v, result %+v; want losses and a note that no requests were replayed because %q",
				err, p, why)
		}
	}
}

func TestPreviewFailsIfConfigurationChangedSinceDryRun(t *testing.T) {
	t.Parallel()
	change := leaderWithStaff(t, routes).dryRun(t, strings.Replace(routes, "okta/finance", "okta/hr", 1))
	meanwhile := leaderWithStaff(t, strings.Replace(routes, "okta/eng", "okta/ops", 1))
	if _, err := meanwhile.client().Preview(t.Context(), change, 0); !fault.Is(err, fault.Conflict) {
		t.Errorf("Preview after a concurrent change: got error %v, want Conflict", err)
	}
}

func TestPreviewToleratesOtherChangesIfZonesAreDelegated(t *testing.T) {
	t.Parallel()
	const delegated = routes + "\n---\n{kind: Zone, name: shop, editors: {groups: [okta/shop], hosts: [shop.example.org]}}\n"
	change := leaderWithStaff(t, delegated).dryRun(t, strings.Replace(delegated, "okta/finance", "okta/hr", 1))

	added := leaderWithStaff(t, delegated+"---\n{kind: Route, name: shop.web, zone: shop, hosts: [shop.example.org], answer: {status: 200}}")
	if p, err := added.client().Preview(t.Context(), change, 0); err != nil || len(p.Losses) == 0 {
		t.Errorf("after a team added a route: %+v, %v", p, err)
	}

	edited := leaderWithStaff(t, strings.Replace(delegated, "okta/finance", "okta/ops", 1))
	if _, err := edited.client().Preview(t.Context(), change, 0); !fault.Is(err, fault.Conflict) {
		t.Errorf("after a change to the same route: got %v, want a conflict", err)
	}
}

// BenchmarkPreview changes one route, and a schedule that all routes use.
func BenchmarkPreview(b *testing.B) {
	yaml := largeMesh()
	l := newLeader(b, yaml)
	l.signInMany()
	for name, after := range map[string]string{"route": strings.Replace(yaml, "[okta/g5]}", "[okta/g6]}", 1),
		"schedule": strings.Replace(yaml, "18:00", "17:00", 1)} {
		change := l.dryRun(b, after)
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				if _, err := l.client().Preview(b.Context(), change, 0); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

func TestPreviewHandlesRouteThatImpersonatesByEmail(t *testing.T) {
	t.Parallel()
	kube := routes + "\n---\nkind: Route\nname: kube\nhosts: [kube.example.com]\nidentity_providers: [okta]\n" +
		"upstreams: [{url: http://127.0.0.1:1}]\nassertion: {claim_headers: {Impersonate-User: email}}\n"
	l := newLeader(t, kube)
	p, err := l.client().Preview(t.Context(), l.dryRun(t, kube+"allow: [{groups: [okta/new]}]"), 0)
	if err != nil || p.Headline != "This change grants access to kube for anybody in okta/new" {
		t.Errorf("Preview: error %v, result %+v; want access to kube granted for anybody in okta/new", err, p)
	}
}

func TestDenyOfOneEmailDoesNotExcludeWholeGroup(t *testing.T) {
	t.Parallel()
	before := strings.Replace(routes, "deny: [", "deny: [{emails: [eve@example.com]}, ", 1)
	l := leaderWithStaff(t, before)
	row := l.listAccess(t, &iapmeshv1.ListAccessRequest{Groups: []string{"okta/finance"}, Route: "billing"}).Access[0]
	if row.Answer != iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES {
		t.Errorf("access of the group okta/finance = %v, want YES", row)
	}

	p, err := l.client().Preview(t.Context(), l.dryRun(t, strings.Replace(before, "[okta/finance]", "[okta/finance, okta/new]", 1)), 0)
	if err != nil || len(p.Gains) != 1 || p.Gains[0].Who() != "anybody in okta/new" {
		t.Errorf("Preview = %+v, %v; want one gain, for anybody in okta/new", p, err)
	}
}

func TestPreviewNotesOnlyRelevantUnknownGroups(t *testing.T) {
	t.Parallel()
	among := newMesh(t, routes).view.Config.Policy.GroupsAmong("okta", true, false, false)
	before := strings.Replace(routes, "okta/eng", "okta/unknown", 1)
	l := leaderWithStaff(t, before)
	l.signIn("max@example.com", identity.Identity{Subject: "okta/max", GroupsAmong: among})

	for edit, want := range map[[2]string]bool{
		{"10.0.0.6:8080", "10.0.0.6:8081"}: false,
		{"okta/finance", "okta/eng"}:       false,
		{"okta/finance", "okta/new"}:       true,
		{"okta/unknown", "okta/eng"}:       true,
	} {
		p, err := l.client().Preview(t.Context(), l.dryRun(t, strings.Replace(before, edit[0], edit[1], 1)), 0)
		if err != nil || strings.Contains(fmt.Sprint(p.Notes), "may be wrong for 1 user") != want {
			t.Errorf("replacement %q: Preview = %+v, %v; want a note about unknown groups = %v", edit, p, err, want)
		}
	}
}

func TestPreviewListsKnownUserOnlyOnce(t *testing.T) {
	t.Parallel()
	l := newLeader(t, routes)
	l.signIn("zoe@example.com", identity.Identity{Subject: "okta/zoe", Groups: []string{"okta/eng"}})

	p, err := l.client().Preview(t.Context(), l.dryRun(t, routes+`
---
{kind: Route, name: tracker, hosts: [tracker.example.com], identity_providers: [okta], answer: {status: 200},
 allow: [{groups: [okta/eng]}, {emails: [zoe@example.com], methods: read}]}`), 0)
	if err != nil || len(p.Gains) != 2 || p.Gains[0].Who() != "1 user: zoe@example.com" ||
		p.Gains[1].Who() != "anybody in okta/eng" {
		t.Errorf("Preview = %+v, %v; want one gain for zoe, and one for her group", p, err)
	}
}

func TestHeadlineNamesWholeProviderOrDomain(t *testing.T) {
	t.Parallel()
	const before = moreRoutes + "groups: [none]\n"
	const route = "---\nkind: Route\nname: wiki\nhosts: [wiki.example.com]\nupstreams: [{url: http://10.0.0.9}]\n" +
		"identity_providers: [okta]\n"

	for rule, want := range map[string]string{
		"authenticated: true":    "3 users and 1 service and for anybody who signs in with okta",
		"domains: [example.com]": "3 users and for anybody at example.com",
		"groups: [okta/eng]":     "1 user",
	} {
		t.Run(rule, func(t *testing.T) {
			t.Parallel()
			l := leaderWithStaff(t, before)

			p, err := l.client().Preview(t.Context(), l.dryRun(t, before+route+"allow: [{"+rule+"}]\n"),
				access.RequestsDecided)
			must.Do(t, err)
			if p.Headline != "This change grants access to wiki for "+want {
				t.Errorf("got the headline %q, want access for %s", p.Headline, want)
			}
		})
	}
}

func TestPreviewEvaluatesNamedUserWithTheirGroups(t *testing.T) {
	t.Parallel()
	const nobody = "No one was found to gain or lose access"
	wiki := func(rule string) string {
		return routes + "\n---\n{kind: Route, name: wiki, hosts: [wiki.example.com], identity_providers: [okta], " +
			"answer: {status: 200}, allow: [{groups: [okta/eng]}" + rule + "]}\n"
	}
	cedar := wiki("") + cedarPolicyPrefix + `permit (principal is User, action, resource == Route::"wiki") ` +
		`when { principal has email && principal.email == "eve@example.com" };` + "\n"

	for name, tc := range map[string]struct{ before, after, want string }{
		"a member's address is removed": {wiki(", {emails: [eve@example.com]}"), wiki(""), nobody},
		"a member's address is added":   {wiki(""), wiki(", {emails: [Eve@Example.com]}"), nobody},
		"a member's subject is removed": {wiki(", {users: [okta/eve]}"), wiki(""), nobody},
		"a policy names a member":       {wiki(""), cedar, nobody},
		"another user's address is removed": {wiki(", {emails: [ana@example.com]}"), wiki(""),
			"This change removes access to wiki for 1 user"},
		"an unknown address is removed": {wiki(", {emails: [eve@example.com, new@example.com]}"), wiki(""),
			"This change removes access to wiki for new@example.com"},
		"the address is known at another provider": {wiki(", {emails: [gil@example.com]}"), wiki(""),
			"This change removes access to wiki for any okta account with the address gil@example.com"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := leaderWithStaff(t, tc.before)
			l.signIn("gil@example.com", identity.Identity{Subject: "github/gil"})

			p, err := l.client().Preview(t.Context(), l.dryRun(t, tc.after), 0)
			must.Do(t, err)
			if p.Headline != tc.want {
				t.Errorf("preview = %q, want the headline %q", effects(p), tc.want)
			}
		})
	}
}
