package admincmd

import (
	"bytes"
	"crypto/ed25519"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var lineageNow = time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)

func ago(d time.Duration) *timestamppb.Timestamp { return timestamppb.New(lineageNow.Add(-d)) }

func TestLineageOfNodeKeyListsItsNodesAndSessions(t *testing.T) {
	t.Parallel()
	active := iapmeshv1.NodeState_NODE_STATE_ACTIVE
	proxy := []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}
	web := &iapmeshv1.Node{Id: "n-1", Name: "web-1", Region: "eu-west", Roles: proxy, State: active,
		ProvisioningKey: "k1"}
	edge := &iapmeshv1.Node{Id: "n-2", Name: "edge\x1b[2J", Region: "us-east", Roles: proxy,
		State: iapmeshv1.NodeState_NODE_STATE_REVOKED, ProvisioningKey: "k0"}
	sessions := &iapmeshv1.SessionCount{AtLeast: 7, AtMost: 8, Silent: 2}

	u := &keyUse{
		From: lineageNow.Add(-time.Hour), To: lineageNow,
		Logs: logsVerified{Nodes: 3, Verified: 1, Until: lineageNow,
			Behind: []logBehind{{"n-2", lineageNow.Add(-time.Minute)}, {Node: "n-3"}}},
		lineage: &iapmeshv1.Lineage{
			Key: "k2", At: timestamppb.New(lineageNow), Nodes: []*iapmeshv1.Node{web, edge}, Sessions: sessions,
			Keys: []*iapmeshv1.KeyLineage{
				{Key: &iapmeshv1.ProvisioningKey{Id: "k-old", Name: "fleet"}},
				{Key: &iapmeshv1.ProvisioningKey{Id: "k1", Name: "fleet", State: iapmeshv1.KeyState_KEY_STATE_REVOKED,
					RevokedAt: ago(time.Hour), Reason: "leaked"},
					Nodes: []*iapmeshv1.NodeLineage{{Node: web, Live: true, LastSeen: ago(time.Second),
						Sessions: sessions}}},
				{Key: &iapmeshv1.ProvisioningKey{Id: "k2", Name: "fleet", MaxUses: 3,
					State: iapmeshv1.KeyState_KEY_STATE_ACTIVE},
					Nodes: []*iapmeshv1.NodeLineage{{Node: edge, LastSeen: ago(2 * time.Hour)}}},
			},
		},
		activity: map[string]*iapmeshv1.KeyActivity{"k2": {
			SignIns: 1, SignInsRefused: 2, Subjects: []string{"dev/" + strings.Repeat("ana", 60), "dev/bob"},
			MoreSubjects: true,
			Decisions: []*iapmeshv1.DecisionCount{
				{Records: 9}, {Route: "billing", Decision: audit.Allow, By: "both", Records: 5},
				{Route: "billing", Decision: audit.Deny, By: "serving", Records: 1},
				{Route: "echo", Decision: audit.Allow, By: "minting", Records: 1},
			},
		}},
	}

	want := `key fleet: 2 nodes, 7 to 8 live sessions, more than 2 users from 2026-11-24T11:00:00Z to 2026-11-24T12:00:00Z
logs of 1 of 3 nodes verified until 2026-11-24T12:00:00Z
  missing: edge\u001b[2J: nothing after 2026-11-24T11:59:00Z
  missing: n-3: nothing
proxies not reporting: 2; sessions seen only by those proxies are not counted
key k1 fleet: revoked, used 0, no limit, revoked 60 min ago: leaked
└─ node web-1 (eu-west): proxy, active, seen 1 s ago, 7 to 8 live sessions
key k2 fleet: active, used 0/3
├─ node edge\u001b[2J (us-east): proxy, revoked, seen 2 h ago, joined with key k0
├─ other routes: 9 decisions
├─ route billing: 5 allowed, 1 denied
├─ route echo: 1 allowed, 0 denied; 1 of them on other keys' nodes, using this key's sessions
├─ 1 sign-in, 2 refused
└─ more than 2 users: dev/anaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaanaan…
not shown: 1 other key in this rotation chain with no nodes or decisions
`
	if diff := cmp.Diff(want, clitest.Render(t, u.table)); diff != "" {
		t.Errorf("lineage table differs (-want +got):\n%s", diff)
	}
}

func TestLineageTableMarksUnresponsiveNode(t *testing.T) {
	t.Parallel()
	web := &iapmeshv1.Node{Name: "web-1", Region: "eu-west", Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
		State: iapmeshv1.NodeState_NODE_STATE_ACTIVE, ProvisioningKey: "k1"}
	u := &keyUse{lineage: &iapmeshv1.Lineage{
		Key: "k1", At: timestamppb.New(lineageNow),
		Keys: []*iapmeshv1.KeyLineage{{Key: &iapmeshv1.ProvisioningKey{Id: "k1", Name: "fleet"},
			Nodes: []*iapmeshv1.NodeLineage{{Node: web, LastSeen: ago(2 * time.Hour)}}}},
	}}

	const want = "node web-1 (eu-west): proxy, silent, seen 2 h ago\n"
	if got := clitest.Render(t, u.table); !strings.HasSuffix(got, want) {
		t.Errorf("lineage table:\n%swant it to end with: %s", got, want)
	}
}

func TestLineageOfServiceKeyListsCallsPerRoute(t *testing.T) {
	t.Parallel()
	calls := func(decision string, records uint64) *iapmeshv1.KeyActivity {
		return &iapmeshv1.KeyActivity{Subjects: []string{"service/ci-shop"}, Decisions: []*iapmeshv1.DecisionCount{
			{Route: "shop", Decision: decision, By: "minting", Records: records}}}
	}

	u := &keyUse{
		From: lineageNow.Add(-time.Hour), To: lineageNow, Logs: logsVerified{Nodes: 1, Verified: 1, Until: lineageNow},
		lineage: &iapmeshv1.Lineage{
			Key: "k2", At: timestamppb.New(lineageNow), Sessions: &iapmeshv1.SessionCount{Silent: 2},
			Keys: []*iapmeshv1.KeyLineage{
				{Key: &iapmeshv1.ProvisioningKey{Id: "k1", Name: "ci", Service: "ci-shop", GraceUntil: timestamppb.New(lineageNow),
					State: iapmeshv1.KeyState_KEY_STATE_RETIRING}},
				{Key: &iapmeshv1.ProvisioningKey{Id: "k2", Name: "ci", Service: "ci-shop", State: iapmeshv1.KeyState_KEY_STATE_ACTIVE}},
			},
		},
		activity: map[string]*iapmeshv1.KeyActivity{"k1": calls(audit.Allow, 5), "k2": calls(audit.Deny, 1)},
	}

	want := `key ci: 6 calls by service ci-shop from 2026-11-24T11:00:00Z to 2026-11-24T12:00:00Z
logs of 1 of 1 node verified until 2026-11-24T12:00:00Z
key k1 ci: retiring, works until 2026-11-24T12:00:00Z
└─ route shop: 5 allowed, 0 denied
key k2 ci: active
└─ route shop: 0 allowed, 1 denied
`
	if diff := cmp.Diff(want, clitest.Render(t, u.table)); diff != "" {
		t.Errorf("lineage table differs (-want +got):\n%s", diff)
	}
}

func TestTimeSpanParsesSinceAndUntil(t *testing.T) {
	t.Parallel()
	at := func(d time.Duration) time.Time { return lineageNow.Add(-d) }
	for name, tc := range map[string]struct {
		since, until string
		from, to     time.Time // zero if the input must be rejected
	}{
		"a day":          {since: "24h", from: at(24 * time.Hour), to: lineageNow},
		"both":           {"2026-11-24T09:00:00Z", "1h", at(3 * time.Hour), at(time.Hour)},
		"until tomorrow": {"1h", "2026-11-25T12:00:00Z", at(time.Hour), lineageNow},
		"backwards":      {since: "1h", until: "2h"},
		"no time":        {since: "yesterday"},
		"no time either": {since: "1h", until: "-1h"},
	} {
		from, to, err := timeSpan(tc.since, tc.until, lineageNow)
		if (err != nil) != tc.to.IsZero() || err == nil && (!from.Equal(tc.from) || !to.Equal(tc.to)) {
			t.Errorf("%s: timeSpan = %v to %v, want %v to %v (error: %v)", name, from, to, tc.from, tc.to, err)
		}
	}
}

func TestVerifyLogsReportsWhichNodesAreBehind(t *testing.T) {
	t.Parallel()
	at := func(minutes int) time.Time { return lineageNow.Add(-time.Duration(minutes) * time.Minute) }
	node := func(id string, state iapmeshv1.NodeState, since int) *iapmeshv1.Node {
		return &iapmeshv1.Node{Id: id, Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, State: state,
			StateSince: timestamppb.New(at(since)), EnrolledAt: timestamppb.New(at(600))}
	}

	active, revoked := iapmeshv1.NodeState_NODE_STATE_ACTIVE, iapmeshv1.NodeState_NODE_STATE_REVOKED
	control := node("control", active, 600)
	control.Roles = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}
	young := node("young", active, 0)
	young.EnrolledAt = timestamppb.New(at(-1))
	nodes := []*iapmeshv1.Node{
		node("live", active, 600), node("a minute ago", active, 600), node("cut off", active, 600),
		node("never heard", active, 600), node("revoked", revoked, 30), node("revoked while cut off", revoked, 30),
		node("revoked long before", revoked, 300), control, young,
	}

	newest := map[string]time.Time{
		"live": at(0), "a minute ago": at(1), "cut off": at(20), "revoked": at(31), "revoked while cut off": at(40),
	}

	got := verifyLogs(nodes, newest, at(60), lineageNow)

	want := logsVerified{Nodes: 6, Verified: 3, Until: at(1), Behind: []logBehind{
		{"cut off", at(20)}, {Node: "never heard"}, {"revoked while cut off", at(40)},
	}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("verifyLogs differs (-want +got):\n%s", diff)
	}
}

func TestTotalActivitySumsCountsOfAggregators(t *testing.T) {
	t.Parallel()
	billing := func(decision string, records uint64) *iapmeshv1.DecisionCount {
		return &iapmeshv1.DecisionCount{Route: "billing", Decision: decision, By: "both", Records: records}
	}

	var answers []auditread.Summary
	for _, k := range []*iapmeshv1.KeyActivity{
		{ProvisioningKey: "k1", SignIns: 1, Subjects: []string{"a", "c"},
			Decisions: []*iapmeshv1.DecisionCount{billing("allow", 2)}},
		{ProvisioningKey: "k1", SignIns: 2, SignInsRefused: 1, Subjects: []string{"b", "c"}, MoreSubjects: true,
			Decisions: []*iapmeshv1.DecisionCount{billing("allow", 3), billing("deny", 1)}},
	} {
		counts := &iapmeshv1.SummarizeResponse{Keys: []*iapmeshv1.KeyActivity{k}}
		answers = append(answers, auditread.Summary{FirstHand: counts, WithCopies: counts})
	}

	want := &iapmeshv1.KeyActivity{ProvisioningKey: "k1", SignIns: 3, SignInsRefused: 1,
		Subjects: []string{"a", "b", "c"}, MoreSubjects: true,
		Decisions: []*iapmeshv1.DecisionCount{billing("allow", 5), billing("deny", 1)}}
	if diff := cmp.Diff(want, auditread.TotalActivity(answers)["k1"], protocmp.Transform()); diff != "" {
		t.Errorf("total activity differs (-want +got):\n%s", diff)
	}
}

// A checkpoint that an aggregator has forged must be detected, and must not make a log count as complete.
func TestAddCheckpointsAcceptsOnlyProperlySignedOnes(t *testing.T) {
	t.Parallel()
	signer := func(seed byte) audit.Signer {
		return audit.SignWith(ed25519.NewKeyFromSeed(bytes.Repeat([]byte{seed}, ed25519.SeedSize)))
	}
	signed := func(by audit.Signer, name string, countersigner audit.Signer) []byte {
		note, err := audit.Checkpoint{Mesh: "m", Node: "n-1", Run: 1, Time: lineageNow}.Sign(by)
		if err != nil {
			t.Fatal(err)
		}
		if note, err = audit.Countersign(note, name, countersigner, lineageNow); err != nil {
			t.Fatal(err)
		}
		return note
	}

	aggregator := &iapmeshv1.Node{Id: "agg", PublicKey: signer(2).Public()}
	lineage := &iapmeshv1.Lineage{MeshId: "m",
		Nodes: []*iapmeshv1.Node{{Id: "n-1", PublicKey: signer(1).Public()}, aggregator,
			{Id: "lost", PublicKey: signer(4).Public(), Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}}}}

	for name, tc := range map[string]struct {
		checkpoint []byte
		counts     bool
	}{
		"signed by both":               {signed(signer(1), "agg", signer(2)), true},
		"signed by the aggregator":     {signed(signer(2), "agg", signer(2)), false},
		"countersigned by another one": {signed(signer(1), "agg", signer(3)), false},
		"copied from a lost one":       {signed(signer(1), "lost", signer(4)), true},
		"countersigned by the node":    {signed(signer(1), "n-1", signer(1)), false},
		"no checkpoint":                {[]byte("x"), false},
	} {
		u := &keyUse{lineage: lineage, newest: map[string]time.Time{}}
		err := u.addCheckpoints(aggregator,
			&iapmeshv1.SummarizeResponse{Checkpoints: map[string][]byte{"n-1": tc.checkpoint}})
		if (err == nil) != tc.counts || u.newest["n-1"].Equal(lineageNow) != tc.counts {
			t.Errorf("%s: log verified until %v, error %v; want checkpoint accepted = %v",
				name, u.newest["n-1"], err, tc.counts)
		}
	}
}

func TestLineageTruncatesListOfMissingLogs(t *testing.T) {
	t.Parallel()
	u := &keyUse{lineage: &iapmeshv1.Lineage{}}
	u.Logs.Behind = make([]logBehind, 62)
	if got := clitest.Render(t, u.logs); strings.Count(got, "missing:") != cli.MaxListed || !strings.Contains(got, "and 52 more nodes") {
		t.Errorf("output = %s, want cli.MaxListed missing logs and \"and 52 more nodes\"", got)
	}
}
