package collect_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

type query = iapmeshv1.QueryRequest

// responseStream passes each response of a query to a function.
type responseStream struct {
	grpc.ServerStream
	ctx  context.Context //nolint:containedctx // as in a real stream
	each func(*iapmeshv1.QueryResponse)
}

func (s responseStream) Context() context.Context { return s.ctx }

func (s responseStream) Send(r *iapmeshv1.QueryResponse) error {
	s.each(r)
	return nil
}

// searchWithGaps returns the records that a query finds, and the codes of the coverage gaps that it
// reports.
func searchWithGaps(t *testing.T, a *archiveFixture, req *query) (records []audit.Record, gaps string) {
	t.Helper()
	req = proto.CloneOf(req)
	limited := req.Limit > 0
	req.ReportCoverage = true
	if !limited {
		req.Newest, req.Limit = true, 1000
	}

	var matches uint64
	var reports, codes []string
	err := a.Query(req, responseStream{ctx: t.Context(), each: func(r *iapmeshv1.QueryResponse) {
		if r.Coverage == nil {
			records, matches = append(records, must.Get(audit.Decode(r.Record))), r.Matches
			return
		}
		for _, gap := range r.Coverage.Gaps {
			codes = append(codes, gap.Code)
		}
		reports = append(reports, strings.Join(codes, " "))
	}})
	if err != nil || len(reports) != 1 || !limited && matches != uint64(len(records)) {
		t.Fatalf("Query(%v): %d records, %d matches, coverage reports %q, error %v; want one report and, without a limit, a match for each record",
			req, len(records), matches, reports, err)
	}
	return records, reports[0]
}

// namedLog is a node's audit log in which each record has a name. The name is in the trace ID, which no
// filter reads.
type namedLog struct {
	writtenRun
	begin time.Time
}

func newNamedLog(node string) *namedLog {
	return &namedLog{writtenRun{node: node, run: run}, time.Now().Add(-time.Hour)}
}

func (l *namedLog) now() time.Time { return l.begin.Add(time.Duration(len(l.bodies)) * time.Second) }

func (l *namedLog) add(name string, r audit.Record) audit.ID {
	r.TraceID, r.Time = name, l.now()
	l.bodies = append(l.bodies, r.AppendJSON(nil))
	return audit.ID{Node: l.node, Run: l.run.String(), Seq: uint64(len(l.bodies) - 1)}
}

// action adds a record of an action on a control node. details holds alternating keys and values.
func (l *namedLog) action(name string, kind audit.Kind, by string, details ...string) {
	r := audit.Record{Kind: kind, Actor: audit.Actor{Subject: by}}
	for pair := range slices.Chunk(details, 2) {
		r = r.With(pair[0], pair[1])
	}
	l.add(name, r)
}

// pad adds records of about 1 KiB that no query of these tests selects.
func (l *namedLog) pad(records int) {
	for range records {
		l.add("pad", audit.Record{Kind: audit.KindDecision, Reason: veryLong[:950]})
	}
}

// longRequest adds the decision and outcome records that release 0.6 wrote for a long request, separated by
// the given number of padding records.
func (l *namedLog) longRequest(name string, who audit.Actor, source string, between int) {
	id := l.add(name, audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, RequestID: name,
		Route: "wiki", Path: "/" + name, SourceIP: source, Actor: who})
	l.pad(between)
	l.add(name+"-end", audit.Record{Kind: audit.KindOutcome, RequestID: name, Route: "wiki", DecisionID: id,
		Status: 200, BytesOut: 20 << 20})
}

func newFactsAggregator(t *testing.T) *archiveFixture {
	t.Helper()
	return newArchiveFixture(t, func(c *collect.Config) {
		c.Writer = func(node string) *audit.Writer {
			return &audit.Writer{Node: node, Control: node == "n1", Proxy: node == "n2"}
		}
	})
}

type answerCase struct {
	req         *query
	names, gaps string
}

// checkAnswers sends the logs, and runs the queries before the records are indexed and after they are packed.
func checkAnswers(t *testing.T, a *archiveFixture, logs []*namedLog, cases []answerCase) {
	t.Helper()
	for _, l := range logs {
		l.send(t, a.Aggregator, 0, len(l.bodies))
	}

	check := func(stage string) {
		for _, tc := range cases {
			records, gaps := searchWithGaps(t, a, tc.req)
			var names []string
			for _, r := range records {
				names = append(names, r.TraceID)
			}

			want := strings.Fields(tc.names)
			slices.Sort(names)
			slices.Sort(want)
			if !slices.Equal(names, want) || gaps != tc.gaps {
				t.Errorf("%s: %v\n got %v, gaps %q\nwant %v, gaps %q", stage, tc.req, names, gaps, want, tc.gaps)
			}
		}
	}

	check("without an index")
	a.archive(t, 0)
	check("index in memory")
	a.archive(t, 48*time.Hour)
	check("packed")

	if result := must.Get(a.CheckIndex(t.Context(), nil)); result.Checked == 0 || len(result.Wrong) > 0 {
		t.Errorf("CheckIndex = %+v, want some files checked and none wrong", result)
	}
}

var anaActor = audit.Actor{Subject: "okta/1", Email: "Ana@example.com", SessionID: "SESSION1A",
	MintingProvisioningKey: "k1"}

func TestSearchMatchesValuesInRecordDetails(t *testing.T) {
	t.Parallel()
	const serviceKey = "5xq3k2m7a4vbn6cd"
	control, proxy := newNamedLog("n1"), newNamedLog("n2")

	control.action("issue", audit.KindAdmin, "admin/o", "action", "key.issue", "key", "k1", "name", "edge")
	control.action("join", audit.KindJoin, "key/k1", "decision", "admitted", "source", "192.0.2.7")
	control.action("rotate", audit.KindRotation, "admin/o", "action", "key.rotate",
		"key", "k1", "successor", "k2")
	control.action("revoke", audit.KindRevocation, "o@example.com (okta/9)", "action", "key.revoke", "key", "k2")
	control.action("in-force", audit.KindRevocation, "leader", "action", "change.in_force", "of", "key.revoke")
	control.action("no-join", audit.KindJoin, "key/k2", "decision", "refused", "source", "192.0.2.8")
	control.action("apply", audit.KindAdmin, "admin/o", "action", "apply",
		"changes", "update Route/api, create Route/wiki")
	control.action("block", audit.KindRevocation, "admin/o", "action", "revoke.user", "value", "okta/1",
		"addresses", `[{"email":"ana@example.com"}]`)
	afterSignIn := timestamppb.New(control.now())
	control.action("unblock", audit.KindAdmin, "admin/o", "action", "revocation.lift", "kind", "subject",
		"value", "okta/1")
	control.action("other", audit.KindRevocation, "admin/o", "action", "revoke.user", "value", "okta/2")
	control.action("sign-out", audit.KindRevocation, "node/n2", "action", "revoke.session", "value", "SESSION1A")
	control.add("denied", audit.Record{Kind: audit.KindAdmin, Decision: audit.Deny,
		Actor: audit.Actor{Subject: "admin/v"}, Detail: map[string]string{"action": "call.denied", "key": "k1"}})

	proxy.longRequest("big", anaActor, "10.0.0.1", 0)
	proxy.add("late-call", audit.Record{Kind: audit.KindDecision, Decision: audit.Deny, Status: 401,
		Reason: "The token is not valid: key " + serviceKey + ": revoked at 2027-01-02T03:04:05Z"})
	proxy.add("count", audit.Record{Kind: audit.KindRefusals, Refusals: &audit.Span{Count: 40}})
	proxy.add("late-calls", audit.Record{Kind: audit.KindRefusals, Refusals: &audit.Span{Count: 30},
		Detail: map[string]string{audit.DetailKey: serviceKey}})
	control.add("no-joins", audit.Record{Kind: audit.KindRefusals, Refusals: &audit.Span{Count: 7},
		Actor: audit.Actor{Subject: "key/k3"}})
	proxy.action("forged", audit.KindRevocation, "admin/o", "action", "revoke.user", "value", "okta/1")

	a := newFactsAggregator(t)
	checkAnswers(t, a, []*namedLog{control, proxy}, []answerCase{
		{&query{User: "okta/1"}, "big big-end block unblock", ""},
		{&query{User: "ANA@example.com"}, "big big-end block unblock", ""},
		{&query{Text: "ana@example.com"}, "big big-end block unblock", ""},
		{&query{User: "ana@example.com", From: afterSignIn, Node: "n1"}, "unblock", ""},
		{&query{User: "o@example.com"}, "revoke", ""},
		{&query{User: "o@example.com (okta/9)"}, "revoke", ""},
		{&query{SessionId: "SESSION1"}, "big big-end sign-out", ""},
		{&query{SourceAddress: "192.0.2.0/24"}, "join no-join", "record_without_source"},
		{&query{Text: "192.0.2.8", Kind: "join"}, "no-join", ""},
		{&query{ProvisioningKey: "k1"}, "issue join rotate big big-end", ""},
		{&query{ProvisioningKey: "k1", ProvisioningKeys: []string{"k2"}},
			"issue join rotate revoke no-join big big-end", ""},
		{&query{ProvisioningKey: "edge"}, "issue", ""},
		{&query{Text: "k2"}, "rotate revoke no-join", ""},
		{&query{Text: "edge", TextKeys: []string{"k1", "k2"}}, "issue join rotate revoke no-join big big-end", ""},
		{&query{ProvisioningKey: serviceKey}, "late-call late-calls", ""},
		{&query{Text: serviceKey}, "late-call late-calls", ""},
		{&query{Route: "wiki"}, "apply big big-end", ""},
		{&query{Routes: []string{"api", "wiki"}, Node: "n1"}, "apply", ""},
		{&query{Decision: audit.Deny}, "no-join no-joins denied late-call late-calls count", ""},
		{&query{Decision: audit.Allow}, "join big", ""},
		{&query{Kind: "change"}, "issue join rotate revoke apply block unblock other", ""},
		{&query{Kind: "admin"}, "issue apply unblock denied", ""},
	})

	summary := must.Get(a.Summarize(t.Context(),
		&iapmeshv1.SummarizeRequest{ProvisioningKeys: []string{serviceKey, "k1", "k2", "k3"}}))
	var got [][3]uint64
	for _, k := range summary.Keys {
		got = append(got, [3]uint64{k.Joins, k.JoinsRefused, k.CallsRefused})
	}
	if want := [][3]uint64{{0, 0, 31}, {1, 0, 0}, {0, 1, 0}, {0, 7, 0}}; !slices.Equal(got, want) {
		t.Errorf("joins, refused joins and refused calls by key: %v, want %v", got, want)
	}
}

func TestSearchMatchesOldOutcomesViaTheirDecisionOrReportsGap(t *testing.T) {
	t.Parallel()
	proxy := newNamedLog("n2")
	proxy.longRequest("near", anaActor, "10.0.0.1", 0)
	proxy.longRequest("bobs", audit.Actor{Subject: "okta/2"}, "10.0.0.2", 1)
	proxy.longRequest("blocks-apart", anaActor, "10.0.0.1", 20)
	early := timestamppb.New(proxy.now())
	proxy.longRequest("files-apart", anaActor, "10.0.0.1", 100)

	const joined = "near near-end blocks-apart blocks-apart-end"
	checkAnswers(t, newFactsAggregator(t), []*namedLog{proxy}, []answerCase{
		{&query{User: "okta/1", To: early}, joined, ""},
		{&query{SourceAddress: "10.0.0.1", To: early}, joined, ""},
		{&query{Path: "/near", To: early}, "near near-end", ""},
		{&query{User: "okta/2", Kind: "outcome", To: early}, "bobs-end", ""},
		{&query{User: "okta/1"}, joined + " files-apart", "outcome_without_actor"},
		{&query{User: "okta/1", Kind: "decision"}, "near blocks-apart files-apart", ""},
		{&query{User: "okta/1", Route: "api"}, "", ""},
		{&query{RequestId: "files-apart"}, "files-apart files-apart-end", ""},
	})
}

func TestSearchWarnsIfRecordsLackDataThatFilterNeeds(t *testing.T) {
	t.Parallel()
	control := newNamedLog("n1")
	control.action("session", audit.KindRevocation, "admin/o", "action", "revoke.session", "value", "SESSION1A")
	control.action("apply", audit.KindAdmin, "admin/o", "action", "apply", "changes", "create Route/a…+70000")
	control.add("count", audit.Record{Kind: audit.KindRefusals,
		Refusals: &audit.Span{Count: 100, Reason: "invalid_token"}})

	checkAnswers(t, newFactsAggregator(t), []*namedLog{control}, []answerCase{
		{&query{}, "session apply count", ""},
		{&query{User: "okta/1"}, "", "session_without_user"},
		{&query{Route: "wiki"}, "", "routes_not_listed"},
		{&query{Decision: audit.Deny}, "count", "count_may_repeat"},
		{&query{Decision: audit.Deny, Kind: "join"}, "", ""},
	})
}

func TestSearchByServiceReportsGapForOldRejectedTokens(t *testing.T) {
	t.Parallel()
	proxy := newNamedLog("n2")
	proxy.add("token", audit.Record{Kind: audit.KindDecision, Decision: audit.Deny, Status: 401,
		Reason: "The token is not valid: key 5xq3k2m7a4vbn6cd: revoked"})

	checkAnswers(t, newFactsAggregator(t), []*namedLog{proxy}, []answerCase{
		{&query{ProvisioningKey: "5xq3k2m7a4vbn6cd"}, "token", ""},
		{&query{User: "service/ci"}, "", "token_without_service"},
		{&query{Text: "service/ci"}, "", "token_without_service"},
		{&query{User: "service/ci", Decision: audit.Allow}, "", ""},
		{&query{User: "okta/1"}, "", ""},
	})
}

func TestFollowQueryReportsNewCoverageGap(t *testing.T) {
	t.Parallel()
	a, proxy := newFactsAggregator(t), newNamedLog("n2")
	proxy.longRequest("big", anaActor, "10.0.0.1", 0)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	var gaps []int
	req := &query{User: "okta/1", Follow: true, ReportCoverage: true}
	_ = a.Query(req, responseStream{ctx: ctx, each: func(r *iapmeshv1.QueryResponse) { // returns once the callback cancels ctx
		if r.FilterVersion != auditfacts.FilterVersion {
			t.Errorf("filter version = %d, want auditfacts.FilterVersion", r.FilterVersion)
		}
		if r.Coverage == nil {
			return
		}

		gaps = append(gaps, len(r.Coverage.Gaps))
		if len(gaps) == 1 {
			proxy.send(t, a.Aggregator, 0, len(proxy.bodies))
		} else {
			cancel()
		}
	}})

	if !slices.Equal(gaps, []int{0, 1}) {
		t.Errorf("gaps in each report: %v, want none and then one", gaps)
	}
}

func TestQueryRejectsEmptyProvisioningKey(t *testing.T) {
	t.Parallel()
	err := newFactsAggregator(t).Query(&query{ProvisioningKeys: []string{"k1", ""}}, &countingStream{})
	if !fault.Is(fault.FromStatus(err), fault.Invalid) {
		t.Errorf("error = %v, want Invalid", err)
	}
}

func TestLimitedQueryReportsOnlyGapsInReturnedPeriod(t *testing.T) {
	t.Parallel()
	proxy := newNamedLog("n2")
	oldCount := audit.Record{Kind: audit.KindRefusals, Refusals: &audit.Span{Count: 9, Reason: "invalid_token"}}
	refusal := audit.Record{Kind: audit.KindDecision, Decision: audit.Deny}
	proxy.add("first", refusal)
	proxy.add("old-count", oldCount)
	proxy.add("sign-ins", audit.Record{Kind: audit.KindRefusals,
		Refusals: &audit.Span{Count: 9, Reason: "sign_in_required"}})
	proxy.add("last", refusal)

	checkAnswers(t, newFactsAggregator(t), []*namedLog{proxy}, []answerCase{
		{&query{Decision: audit.Deny, Newest: true, Limit: 1}, "last", ""},
		{&query{Decision: audit.Deny, Newest: true, Limit: 2}, "old-count last", "count_may_repeat"},
		{&query{Decision: audit.Deny, Limit: 1}, "first", ""},
		{&query{Decision: audit.Deny}, "first old-count last", "count_may_repeat"},
	})
}
