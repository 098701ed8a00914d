package auditread_test

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type query = iapmeshv1.QueryRequest

// storedLog is a fake aggregator that supports the filters that a planner uses for its lookups.
type storedLog struct {
	iapmeshv1.AuditServiceClient
	records []audit.Record
	down    bool
	queries int
}

func (l *storedLog) Query(
	_ context.Context, req *query, _ ...grpc.CallOption,
) (grpc.ServerStreamingClient[iapmeshv1.QueryResponse], error) {
	l.queries++
	if l.down {
		return nil, fault.New(fault.Unavailable, "down")
	}

	stream := &recordStream{}
	for _, r := range l.records {
		facts := auditfacts.Of(&r)
		hasKey := slices.ContainsFunc(append(facts.Keys(nil), facts.IssuedName), func(key string) bool {
			return key != "" && (key == req.ProvisioningKey || slices.Contains(req.ProvisioningKeys, key))
		})
		if (hasKey || req.ProvisioningKey == "" && len(req.ProvisioningKeys) == 0) &&
			cmp.Or(req.Kind, string(r.Kind)) == string(r.Kind) && cmp.Or(req.Region, r.Region) == r.Region {
			stream.records = append(stream.records, r)
		}
	}
	return stream, nil
}

type recordStream struct {
	grpc.ClientStream
	records []audit.Record
}

func (s *recordStream) Recv() (*iapmeshv1.QueryResponse, error) {
	if len(s.records) == 0 {
		return nil, io.EOF
	}
	next := s.records[0]
	s.records = s.records[1:]
	return &iapmeshv1.QueryResponse{Record: next.AppendJSON(nil)}, nil
}

func day(n int) time.Time { return time.Date(2026, 1, n, 0, 0, 0, 0, time.UTC) }

// newPlanner returns a planner for a mesh of one node, whose keyring has two keys named ci.
func newPlanner(log *storedLog) *auditread.Planner {
	node := func() *iapmeshv1.Node {
		return &iapmeshv1.Node{Id: "n1", Name: "ctl-1", Region: "eu-west"}
	}
	return &auditread.Planner{
		Aggregators:  []auditread.Aggregator{{Node: node(), Client: log}},
		ControlNodes: []*iapmeshv1.Node{node()}, Regions: []string{"eu-west"}, NeverUpgraded: true,
		Keys: func(context.Context) ([]*iapmeshv1.ProvisioningKey, error) {
			return []*iapmeshv1.ProvisioningKey{
				{Id: "first", Name: "ci", CreatedAt: timestamppb.New(day(1))},
				{Id: "second", Name: "ci", CreatedAt: timestamppb.New(day(2))},
				{Id: "other", Name: "edge"},
			}, nil
		},
	}
}

func plan(t *testing.T, p *auditread.Planner, req *query) *auditread.Plan {
	t.Helper()
	got, err := p.Plan(t.Context(), req)
	if err != nil {
		t.Fatalf("Plan(%v): %v", req, err)
	}
	return got
}

// checkMessages checks that the messages contain want, or that there are none if want is empty.
func checkMessages(t *testing.T, req *query, messages []string, want string) {
	t.Helper()
	if got := strings.Join(messages, "\n"); !strings.Contains(got, want) || want == "" && got != "" {
		t.Errorf("messages for query %v = %q, want them to contain %q (empty means none)", req, got, want)
	}
}

func TestPlanExpandsKeyNameToAllKeyIDs(t *testing.T) {
	t.Parallel()
	issue := audit.Record{Kind: audit.KindAdmin}.With("action", "key.issue")
	rotation := audit.Record{Kind: audit.KindRotation}.With("action", "key.rotate")
	planner := newPlanner(&storedLog{records: []audit.Record{
		rotation.With("key", "second").With("successor", "lost1"),
		rotation.With("key", "lost1").With("successor", "lost2"),
		issue.With("key", "lost3").With("name", "gone"),
		rotation.With("key", "lost3").With("successor", "lost4"),
	}})

	for req, want := range map[*query]string{
		{ProvisioningKey: "ci"}:    "second first lost1 lost2",
		{ProvisioningKey: "gone"}:  "lost3 lost4",
		{ProvisioningKey: "first"}: "first",
		{ProvisioningKey: "lost2"}: "lost2",
		{Text: "ci"}:               " second first lost1 lost2",
		{Text: "gone"}:             " lost3 lost4",
		{Text: "web-5"}:            "",
	} {
		got := plan(t, planner, req)
		ids := slices.Concat([]string{got.Request.ProvisioningKey}, got.Request.ProvisioningKeys,
			got.Request.TextKeys)
		if strings.Join(ids, " ") != want || got.Request.Text != req.Text {
			t.Errorf("Plan(%v): planned request = %v, want the keys %q and unchanged text", req, got.Request, want)
		}
		checkMessages(t, req, got.Gaps, "")
	}

	if _, err := planner.Plan(t.Context(), &query{ProvisioningKey: "typo"}); !fault.Is(err, fault.NotFound) {
		t.Errorf("Plan with an unknown key: got error %v, want NotFound", err)
	}
}

func TestPlanReportsFailedKeyLookupWithoutRetrying(t *testing.T) {
	t.Parallel()
	log := &storedLog{down: true}
	req := &query{ProvisioningKey: "gone", Region: "us-east"}

	got := plan(t, newPlanner(log), req)
	checkMessages(t, req, got.Gaps, "no longer in the keyring")
	checkMessages(t, req, got.Unknown, "")
	if log.queries != 1 {
		t.Errorf("queries to the unavailable aggregator = %d, want 1", log.queries)
	}
}

func TestPlanReportsUnknownKindOrRegion(t *testing.T) {
	t.Parallel()
	planner := newPlanner(&storedLog{records: []audit.Record{{Kind: audit.KindRun, Region: "eu-east"}}})
	for req, want := range map[*query]string{
		{Kind: "signin"}:     `unknown kind "signin": did you mean "sign_in"?`,
		{Kind: "changes"}:    `did you mean "change"?`,
		{Kind: "event"}:      "",
		{Region: "eu-wset"}:  `unknown region "eu-wset": did you mean "eu-west"?`,
		{Region: "ap-south"}: "expected one of eu-west",
		{Region: "eu-west"}:  "",
		{Region: "eu-east"}:  "", // only the log has this region
	} {
		checkMessages(t, req, plan(t, planner, req).Unknown, want)
	}
}

func TestPlanWarnsOfEventsThatOlderControlNodeDidNotRecord(t *testing.T) {
	t.Parallel()
	planner := newPlanner(&storedLog{records: []audit.Record{{Kind: audit.KindRun, Time: day(1)}}})
	planner.NeverUpgraded = false

	for req, want := range map[*query]string{
		{Decision: audit.Deny}:               "ran an older release, which did not record refused admin",
		{User: "admin/ana"}:                  "refused administrative calls",
		{Kind: "change"}:                     "the source address of changes",
		{Decision: audit.Deny, Kind: "join"}: "",
		{Decision: audit.Deny, Node: "n2"}:   "",
		{ProvisioningKey: "ci"}:              "",
	} {
		checkMessages(t, req, plan(t, planner, req).Gaps, want)
	}
}

func TestPlanWarnsOfIncompleteResultsForPeriodBeforeUpgrade(t *testing.T) {
	t.Parallel()
	run := func(n int) audit.Record { return audit.Record{Kind: audit.KindRun, Time: day(n)} }
	planner := newPlanner(&storedLog{records: []audit.Record{
		run(1), run(3).With("version", "v0.7.0"),
		run(7), run(9).With("version", "v0.7.0"), // a rollback, and a second upgrade
	}})
	planner.NeverUpgraded = false

	for days, want := range map[[2]int]string{
		{1, 20}: "until 2026-01-09T00:00:00Z, a control node ran an older release",
		{2, 4}:  "until 2026-01-03T00:00:00Z",
		{4, 6}:  "",
		{9, 20}: "",
	} {
		req := &query{Kind: "change", From: timestamppb.New(day(days[0])), To: timestamppb.New(day(days[1]))}
		checkMessages(t, req, plan(t, planner, req).Gaps, want)
	}
}

func TestGapsSinceOmitsGapsThatEndedEarlier(t *testing.T) {
	t.Parallel()
	planner := newPlanner(&storedLog{records: []audit.Record{{Kind: audit.KindRun, Time: day(1)},
		audit.Record{Kind: audit.KindRun, Time: day(3)}.With("version", "v0.7.0")}})
	planner.NeverUpgraded = false
	req := &query{Kind: "change"}

	p := plan(t, planner, req)

	checkMessages(t, req, p.GapsSince(day(2)), "a control node ran an older release")
	checkMessages(t, req, p.GapsSince(day(4)), "")
}

func TestActionFilterFailsAtAnAggregatorThatIgnoresIt(t *testing.T) {
	t.Parallel()
	old := &storedLog{records: []audit.Record{audit.Record{Kind: audit.KindAdmin}.With("action", "apply")}}

	err := auditread.Query(t.Context(), old, &query{Action: "access.approve"}, func(r *iapmeshv1.QueryResponse) error {
		t.Errorf("got the record %s, want none", r.Record)
		return nil
	})
	if !fault.Is(err, fault.Conflict) {
		t.Errorf("Query = %v, want a conflict", err)
	}
}

// emptyLog is an aggregator that finds nothing, and reports that its search was complete.
type emptyLog struct {
	iapmeshv1.AuditServiceClient
	grpc.ClientStream
	version uint32
	done    bool
}

func (l *emptyLog) Query(
	context.Context, *query, ...grpc.CallOption,
) (grpc.ServerStreamingClient[iapmeshv1.QueryResponse], error) {
	return l, nil
}

func (l *emptyLog) Recv() (*iapmeshv1.QueryResponse, error) {
	if l.done {
		return nil, io.EOF
	}
	l.done = true
	return &iapmeshv1.QueryResponse{Coverage: &iapmeshv1.SearchCoverage{}, FilterVersion: l.version}, nil
}

func TestTextSearchIsIncompleteAtAnAggregatorThatIgnoresRoutesAndHosts(t *testing.T) {
	t.Parallel()
	gaps := func(version uint32, req *query) (n int) {
		err := auditread.Query(t.Context(), &emptyLog{version: version}, req, func(r *iapmeshv1.QueryResponse) error {
			n += len(r.Coverage.Gaps)
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		return n
	}

	for text, want := range map[string]int{
		"billing": 1, "db": 1, "wiki.example.com": 1, "GET wiki.example.com/a": 1, "https://wiki.test/@ana": 1,
		"": 0, "ana@example.com": 0, "okta/00u1": 0, "/admin": 0, "10.0.0.0/8": 0, "::1": 0, "3f9c21ab": 0,
	} {
		if got := gaps(2, &query{Text: text}); got != want {
			t.Errorf("%q has %d gaps in release 0.8, want %d", text, got, want)
		}
		if got := gaps(auditfacts.FilterVersion, &query{Text: text}); got != 0 {
			t.Errorf("%q has %d gaps in this release, want none", text, got)
		}
	}
	if got := gaps(2, &query{Text: "drop table", Kind: "event"}); got != 0 {
		t.Errorf("a search for a statement has %d gaps, want none", got)
	}
}

func TestRefusalCountsAreIncompleteWithAnOlderAggregator(t *testing.T) {
	t.Parallel()
	answers := []auditread.Summary{{WithCopies: &iapmeshv1.SummarizeResponse{FilterVersion: auditfacts.FilterVersion}}}
	if !auditread.CountsAllRefusals(answers) {
		t.Error("CountsAllRefusals = false for this release, want true")
	}

	answers = append(answers, auditread.Summary{WithCopies: &iapmeshv1.SummarizeResponse{FilterVersion: 2}})
	if auditread.CountsAllRefusals(answers) {
		t.Error("CountsAllRefusals = true with an aggregator of release 0.8, want false")
	}
}
