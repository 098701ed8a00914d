package access_test

import (
	"bytes"
	"context"
	"encoding/csv"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// reportFixture is a mesh with a configuration history, and with a year of complete records.
type reportFixture struct {
	*fakeLeader
	*usageFixture
	changes  []*iapmeshv1.ConfigChange // newest first
	requests []*iapmeshv1.AccessRequest
	blocks   []*iapmeshv1.RevocationStatus
	open     *iapmeshv1.ListConnectionsResponse
	members  map[string][]string // temporary groups by subject
}

func newReportFixture(t testing.TB, yaml string) *reportFixture {
	f := &reportFixture{usageFixture: newUsageFixture(), open: &iapmeshv1.ListConnectionsResponse{Complete: true}}
	f.answers["agg-1"].Opened, f.answers["agg-2"].Opened = nil, nil
	f.apply(t, 200, "admin/first", yaml)
	return f
}

// apply replaces the configuration. Call it before signIn.
func (f *reportFixture) apply(t testing.TB, days int, by, yaml string) {
	change := &iapmeshv1.ConfigChange{At: daysAgo(days), By: by,
		Revision: &iapmeshv1.Revision{Epoch: 1, Index: uint64(len(f.changes) + 1)}}
	next := newLeader(t, settings+yaml)
	for _, r := range next.resources.Resources {
		changed := &iapmeshv1.ChangedResource{Kind: r.Kind, Name: r.Name, After: r}
		if f.fakeLeader != nil {
			for _, old := range f.resources.Resources {
				if old.Kind == r.Kind && old.Name == r.Name {
					changed.Before = old
				}
			}
		}
		change.Resources = append(change.Resources, changed)
	}
	f.fakeLeader, f.changes = next, slices.Insert(f.changes, 0, change)
}

func (f *reportFixture) person(name string, groups ...string) {
	f.signIn(name+"@example.com", identity.Identity{Subject: "okta/" + name, Groups: groups})
}

func (f *reportFixture) use(days int, subject, policy, account string) {
	route, _, _ := strings.Cut(policy, "#")
	o := &iapmeshv1.LastOpened{Subject: subject, Route: route, Policy: policy, Account: account, At: daysAgo(days)}
	if name, ok := strings.CutPrefix(subject, "okta/"); ok {
		o.Email = name + "@example.com"
	}
	f.answers["agg-1"].Opened = append(f.answers["agg-1"].Opened, o)
}

func (f *reportFixture) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	var answer proto.Message
	switch req := req.(type) {
	case *iapmeshv1.ListConfigChangesRequest:
		answer = &iapmeshv1.ListConfigChangesResponse{Changes: f.changes}
	case *iapmeshv1.GetConfigChangeRequest:
		answer = &iapmeshv1.GetConfigChangeResponse{Change: f.changes[len(f.changes)-int(req.Revision.Index)]}
	case *iapmeshv1.ListMembershipsRequest:
		answer = &iapmeshv1.ListMembershipsResponse{Requests: f.requests, At: daysAgo(0)}
	case *iapmeshv1.ListConnectionsRequest:
		answer = f.open
	case *iapmeshv1.ListRevocationsRequest:
		answer = &iapmeshv1.ListRevocationsResponse{Revocations: f.blocks}
	case *iapmeshv1.ListAccessRequest:
		list := must.Get(f.server().ListAccess(ctx, req))
		for _, u := range list.Users {
			u.TemporaryGroups = f.members[u.Subject]
		}
		answer = list
	default:
		return f.fakeLeader.Invoke(ctx, method, req, resp)
	}
	proto.Merge(resp.(proto.Message), answer)
	return nil
}

func (f *reportFixture) report(t testing.TB) *access.Report {
	t.Helper()
	mesh := &access.Mesh{API: f, Now: func() time.Time { return now }}
	report, err := mesh.Report(t.Context(), access.ReportRequest{Since: daysAgo(90).AsTime(), Nodes: f.nodes,
		Ask: func(_ context.Context, n *iapmeshv1.Node, _ *iapmeshv1.ListLastOpenedRequest) (*iapmeshv1.ListLastOpenedResponse, error) {
			if err := f.errs[n.Name]; err != nil {
				return nil, err
			}
			resp := new(iapmeshv1.ListLastOpenedResponse) // encoded, so that the benchmark includes the transfer
			return resp, proto.Unmarshal(must.Get(proto.Marshal(f.answers[n.Name])), resp)
		}})
	must.Do(t, err)
	return report
}

// expect compares the rows with lines of the form "who rule account granted-by used days-since-last-use".
func (f *reportFixture) expect(t *testing.T, want ...string) {
	t.Helper()
	var got []string
	for _, row := range f.report(t).Rows {
		line := fmt.Sprintln(strings.TrimSuffix(row.Name, "@example.com"), row.Rule, row.Account, row.GrantedBy, row.Used)
		if !row.LastUsedAt.IsZero() {
			line += fmt.Sprint(now.Sub(row.LastUsedAt).Hours() / 24)
		}
		got = append(got, strings.Join(strings.Fields(line), " "))
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("rows (-want +got):\n%s", diff)
	}
}

func wikiAllows(allow string) string {
	return "--- {kind: Route, name: wiki, hosts: [wiki.example.com], identity_providers: [okta], " +
		"upstreams: [{url: 'http://wiki'}], allow: [" + allow + "]}\n"
}

func TestReportEvaluatesEachServiceSeparately(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, "--- {kind: Service, name: aaa}\n--- {kind: Service, name: lazy}\n--- {kind: Service, name: nightly}\n"+
		wikiAllows("{services: [lazy]}, {services: [nightly]}"))
	f.use(1, "service/nightly", "wiki#1", "")

	f.expect(t, "service/lazy wiki#0 admin/first no", "service/nightly wiki#1 admin/first yes 1", "wiki#0 admin/first no")
}

func TestReportCountsAConnectionThatOpenedBeforeThePeriod(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, wikiAllows("{groups: [okta/eng]}, {groups: [okta/ops]}"))
	f.person("ana", "okta/eng", "okta/ops")
	f.use(100, "okta/ana", "wiki#0", "")
	f.use(150, "okta/ana", "wiki#1", "")

	f.open.Complete = false
	f.expect(t, "ana wiki#0 admin/first unknown 100", "ana wiki#1 admin/first unknown 150",
		"wiki#0 admin/first unknown 100", "wiki#1 admin/first unknown 150")

	f.open.Complete, f.open.Connections = true, []*iapmeshv1.Connection{{Subject: "okta/ana", Route: "wiki", StartedAt: daysAgo(100)}}
	f.expect(t, "ana wiki#0 admin/first yes 0", "ana wiki#1 admin/first no 150", "wiki#1 admin/first no 150")
}

func TestReportListsPeopleServicesAndUnusedRules(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, "--- {kind: Service, name: nightly}\n"+wikiAllows(
		"{groups: [okta/eng]}, {groups: [okta/ops], paths: [/admin/]}, {services: [nightly]}, {groups: [okta/none]}"))
	f.person("ana", "okta/eng", "okta/ops")
	f.person("bob", "okta/eng")
	f.person("cem", "okta/sales")
	f.use(3, "okta/ana", "wiki#0", "")
	f.use(100, "okta/bob", "wiki#0", "")
	f.use(1, "service/nightly", "wiki#2", "")

	f.expect(t, "ana wiki#0 admin/first yes 3", "ana wiki#1 admin/first no", "bob wiki#0 admin/first no 100",
		"service/nightly wiki#2 admin/first yes 1", "wiki#1 admin/first no", "wiki#3 admin/first no")

	report := f.report(t)
	if report.KeepUnused(); len(report.Rows) != 4 || report.Count(access.UsedNo) != 4 {
		t.Errorf("unused rows = %v, want 4", report.Rows)
	}
	rows := f.listAccess(t, &iapmeshv1.ListAccessRequest{User: "service/nightly"}).Access
	if len(rows) != 1 || rows[0].Answer != iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES {
		t.Errorf("access of service/nightly = %v, want yes", rows)
	}
}

func TestReportCountsUsePerAccount(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, `--- {kind: Route, name: db, hosts: [db.example.com], identity_providers: [okta],
  upstreams: [{url: 'postgres://db:5432'}], postgres: {accounts: {deploy: a, root: b, other: c}},
  allow: [{groups: [okta/eng], accounts: [deploy, root]}, {groups: [okta/ops], accounts: [other]}]}`)
	f.person("ana", "okta/eng", "okta/ops")
	f.person("bob", "okta/eng")
	f.use(3, "okta/ana", "db#0", "deploy")
	f.use(3, "okta/bob", "db#0", "") // an old record

	f.expect(t, "ana db#0 deploy admin/first yes 3", "ana db#1 other admin/first no", "ana db#0 root admin/first no",
		"bob db#0 deploy admin/first unknown", "bob db#0 root admin/first unknown", "db#1 admin/first no")
}

func TestReportListsDormantPeople(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, wikiAllows("{groups: [okta/eng]}, {users: [okta/dan]}, "+
		"{emails: [Eve@example.com, fay@example.com, left@example.com]}"))
	f.use(50, "okta/gus", "wiki#0", "")
	f.use(120, "okta/hal", "wiki#0", "")
	f.use(120, "okta/eve", "wiki#2", "")
	f.use(120, "okta/left", "wiki#2", "")
	f.blocks = []*iapmeshv1.RevocationStatus{{Revocation: &iapmeshv1.Revocation{
		Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: "okta/left", Block: true}}}

	f.expect(t, "eve wiki#2 admin/first no 120", "fay wiki#2 admin/first no", "gus wiki#0 admin/first yes 50",
		"okta/dan wiki#1 admin/first no",
		"wiki#1 admin/first no", "wiki#2 admin/first no 120")
}

func TestReportListsDormantPeopleWhomCedarNamesWithGroup(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, wikiAllows("{groups: [okta/staff]}")+`--- {kind: Policy, name: extra, cedar: '
  @id("dan") permit (principal == User::"okta/dan", action, resource) when { principal in Group::"okta/eng" };
  @id("eve") permit (principal is User in Group::"okta/eng", action, resource)
    when { principal has email && principal.email == "eve@example.com" && principal in Group::"okta/ops" };
  @id("not-zed") permit (principal in Group::"okta/ops", action, resource) unless { principal == User::"okta/zed" };'}`)

	f.expect(t, "eve eve admin/first no", "okta/dan dan admin/first no",
		"dan admin/first no", "eve admin/first no", "not-zed admin/first no", "wiki#0 admin/first no")
	if why := f.report(t).Rows[1].Why; !strings.HasPrefix(why, "if still ") || !strings.Contains(why, "okta/eng") {
		t.Errorf("why = %q, want it to depend on the group", why)
	}
}

func TestReportCountsUseUnderFormerEmailAddress(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, wikiAllows("{emails: [ana@example.com]}"))
	f.signIn("ana.new@example.com", identity.Identity{Subject: "okta/ana"})
	f.use(50, "okta/ana", "wiki#0", "")

	f.expect(t, "ana wiki#0 admin/first yes 50")
}

func TestReportFollowsRulesThroughHistory(t *testing.T) {
	t.Parallel()
	cedar := func(more string) string {
		return `--- {kind: Policy, name: extra, cedar: '` + more + `@id("cem") permit (principal == User::"okta/cem", action, resource);'}`
	}
	f := newReportFixture(t, wikiAllows("{groups: [okta/old]}, {emails: [ana@example.com]}, {groups: [okta/ops]}")+cedar(""))
	f.apply(t, 40, "admin/second", wikiAllows("{emails: [ana@example.com, bob@example.com]}, {groups: [okta/ops]}")+
		cedar(`@id("no") forbid (principal == User::"okta/zed", action, resource); `))
	f.person("ana", "okta/ops")
	f.person("bob")
	f.person("cem", "okta/ops")
	f.use(50, "okta/ana", "wiki#1", "") // the rule that is now wiki#0
	f.use(60, "okta/cem", "wiki#2", "")

	f.expect(t, "ana wiki#0 admin/first yes 50", "ana wiki#1 admin/first no", "bob wiki#0 admin/second no",
		"cem cem admin/first no", "cem wiki#1 admin/first yes 60", "cem admin/first no")

	// A later use of the ID wiki#1 hides whether ana used its previous rule.
	f.answers["agg-1"].Opened[0].At = daysAgo(5)
	f.changes[1].Baseline = true
	f.expect(t, "ana wiki#0 unknown unknown", "ana wiki#1 unknown yes 5", "bob wiki#0 admin/second no",
		"cem cem unknown no", "cem wiki#1 unknown yes 60", "cem unknown no", "wiki#0 admin/second unknown")
}

func TestReportNamesApproversOfMembership(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, "--- {kind: TemporaryGroup, name: fire, requesters: [okta/eng], approvers: [okta/ops], max: 1h}\n"+
		wikiAllows("{groups: [temporary/fire]}"))
	f.person("ana", "okta/eng")
	f.person("bob", "okta/eng")
	f.members = map[string][]string{"okta/ana": {"temporary/fire"}}
	f.requests = []*iapmeshv1.AccessRequest{{Group: "fire", State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED,
		Requester: &iapmeshv1.AccessPerson{Subject: "okta/ana"}, Approver: &iapmeshv1.AccessPerson{Email: "cem@example.com"},
		AnsweredAt: daysAgo(1), EndsAt: daysAgo(-1)}}

	f.expect(t, "ana wiki#0 cem@example.com no", "wiki#0 admin/first no")
	if at := f.report(t).Rows[0].GrantedAt; !at.Equal(daysAgo(1).AsTime()) {
		t.Errorf("granted at %s, want the time of the approval", at)
	}
}

func TestReportSaysUnusedOnlyWithCompleteRecords(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(*reportFixture){
		"agg-2 must be upgraded": func(f *reportFixture) {
			f.errs["agg-2"] = status.Error(codes.InvalidArgument, "specify a subject or a route")
		},
		"agg-2 are missing":   func(f *reportFixture) { f.errs["agg-2"] = status.Error(codes.Unavailable, "down") },
		"complete only since": func(f *reportFixture) { f.answers["agg-2"].Since = daysAgo(89) },
		"px-1":                func(f *reportFixture) { f.nodes[2].Live = false },
	} {
		f := newReportFixture(t, wikiAllows("{groups: [okta/eng]}"))
		f.person("ana", "okta/eng")
		change(f)
		f.expect(t, "ana wiki#0 admin/first unknown", "wiki#0 admin/first unknown")

		var file bytes.Buffer
		must.Do(t, f.report(t).WriteCSV(&file))
		if first := must.Get(csv.NewReader(&file).ReadAll())[1]; first[0] != "INCOMPLETE" || !strings.Contains(first[13], want) {
			t.Errorf("first CSV row = %q, want INCOMPLETE with %q", first, want)
		}
	}

	newReportFixture(t, wikiAllows("{anyone: true}")).expect(t, "wiki#0 admin/first unknown")
}

func TestReportCellsStayTextInSpreadsheets(t *testing.T) {
	t.Parallel()
	f := newReportFixture(t, wikiAllows("{groups: [okta/eng]}"))
	f.changes[0].By = "x;+1\n"
	f.person("=1+1", "okta/eng")

	var file bytes.Buffer
	must.Do(t, f.report(t).WriteCSV(&file))
	if row := must.Get(csv.NewReader(&file).ReadAll())[1]; row[1] != "'=1+1@example.com" || row[7] != `x;'+1\n` {
		t.Errorf("CSV row = %q, want its formulas escaped", row)
	}
}

// BenchmarkReport measures a review with its CSV in the worst case: every user can access and has used every
// route. BenchmarkLastOpened in audit/collect measures the aggregator's part. Target: together, 10 s of CPU time
// for 5,000 users, growing linearly.
func BenchmarkReport(b *testing.B) {
	for _, users := range []int{1250, 5000} {
		b.Run(fmt.Sprint(users, " users"), func(b *testing.B) {
			var yaml strings.Builder
			for i := range 200 {
				yaml.WriteString(strings.ReplaceAll(wikiAllows("{groups: [okta/staff]}"), "wiki", fmt.Sprint("app", i)))
			}
			f := newReportFixture(b, yaml.String())
			for user := range users {
				f.person(fmt.Sprint("u", user), "okta/staff", fmt.Sprint("okta/team", user%50))
				for route := range 200 {
					f.use(user%90, fmt.Sprint("okta/u", user), fmt.Sprint("app", route, "#0"), "")
				}
			}
			for i, o := range f.answers["agg-1"].Opened {
				o.At.Seconds += int64(i % 200) // so that no row repeats the time of the row above
			}

			reportCPU(b, func() {
				report := f.report(b)
				must.Do(b, report.WriteCSV(io.Discard))
				if got := report.Count(access.UsedYes); got != users*200 {
					b.Fatalf("%d rows are used, want %d", got, users*200)
				}
			})
		})
	}
}
