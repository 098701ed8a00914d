package audit_test

import (
	"crypto/ed25519"
	"go/ast"
	"go/parser"
	"go/token"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// Every new record kind needs an entry in WhoWrites that says which nodes may write it. A kind without an
// entry is not accepted from any node.
func TestEveryRecordKindDeclaresWhichNodesMayWriteIt(t *testing.T) {
	t.Parallel()
	file, err := parser.ParseFile(token.NewFileSet(), "record.go", nil, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}

	kinds := 0
	ast.Inspect(file, func(n ast.Node) bool {
		spec, ok := n.(*ast.ValueSpec)
		if !ok {
			return true
		}
		if named, ok := spec.Type.(*ast.Ident); !ok || named.Name != "Kind" {
			return true
		}

		for i, name := range spec.Names {
			kind, err := strconv.Unquote(spec.Values[i].(*ast.BasicLit).Value)
			if err != nil {
				t.Fatal(err)
			}
			kinds++
			if _, known := audit.WhoWrites(audit.Kind(kind)); !known {
				t.Errorf("WhoWrites has no entry for the record kind %s", name.Name)
			}
		}
		return true
	})

	if kinds < 12 {
		t.Errorf("found %d kinds in record.go, want at least 12", kinds)
	}
	if by, known := audit.WhoWrites("new"); known || by != audit.Nobody {
		t.Errorf("WhoWrites for an unknown kind = %s, want Nobody and known = false", by)
	}
}

var (
	proxy      = &audit.Writer{Node: "n1", Region: "eu", ProvisioningKey: "k1", Proxy: true}
	control    = &audit.Writer{Node: "n1", Region: "eu", ProvisioningKey: "k1", Control: true}
	aggregator = &audit.Writer{Node: "n1", Region: "eu", ProvisioningKey: "k1"}
)

func TestWriterFlagsImplausibleRecordsAsForged(t *testing.T) {
	t.Parallel()
	by := func(subject string) audit.Actor { return audit.Actor{Subject: subject, ProvisioningKey: "k1"} }
	for name, tc := range map[string]struct {
		writer *audit.Writer
		record audit.Record
		doubt  string // expected part of the result of Implausible; empty if the record is plausible
	}{
		"a decision": {proxy,
			audit.Record{Kind: audit.KindDecision, Node: "n1", Region: "eu", Actor: by("okta/1")}, ""},
		"an outcome": {proxy,
			audit.Record{Kind: audit.KindOutcome, DecisionID: audit.ID{Node: "n1", Run: "1"}}, ""},
		"an administrator's act": {control, audit.Record{Kind: audit.KindAdmin,
			Actor: audit.Actor{Subject: "admin/ana"}, Detail: map[string]string{"node": "n2"}}, ""},
		"a join": {control,
			audit.Record{Kind: audit.KindJoin, Actor: audit.Actor{Subject: "key/k9"}}, ""},
		"a gap of an aggregator": {aggregator,
			audit.Record{Kind: audit.KindGap, Gap: &audit.Span{Count: 1}}, ""},
		"another node's name": {proxy, audit.Record{Kind: audit.KindDecision, Node: "n2"},
			"names another node, n2"},
		"another region": {proxy, audit.Record{Kind: audit.KindDecision, Region: "us"},
			"names another region"},
		"another node's decision": {proxy, audit.Record{Kind: audit.KindOutcome,
			DecisionID: audit.ID{Node: "n2", Run: "1"}}, "a decision of another node"},
		"another provisioning key": {proxy, audit.Record{Kind: audit.KindSignIn,
			Actor: audit.Actor{ProvisioningKey: "k2"}}, "another provisioning key"},
		"an administrator's act by proxy": {proxy, audit.Record{Kind: audit.KindAdmin,
			Actor: audit.Actor{Subject: "admin/ana"}}, "may not write records of kind admin"},
		"an administrator as a user": {proxy, audit.Record{Kind: audit.KindSignIn, Actor: by("admin/ana")},
			"admin/ana as a user"},
		"a revocation by a proxy": {proxy, audit.Record{Kind: audit.KindRevocation,
			Detail: map[string]string{"action": "revoke.user"}}, "kind revocation"},
		"a decision by a control node":    {control, audit.Record{Kind: audit.KindDecision}, "kind decision"},
		"a sign-in by an aggregator":      {aggregator, audit.Record{Kind: audit.KindSignIn}, "kind sign_in"},
		"what is made by readers alone":   {control, audit.Record{Kind: audit.KindForged}, "kind forged"},
		"a kind that nobody has heard of": {control, audit.Record{Kind: "other"}, "kind other"},
		"another node's name, by a leader": {control, audit.Record{Kind: audit.KindAdmin, Node: "n2"},
			"names another node"},
	} {
		doubt := tc.writer.Implausible(&tc.record)
		if (doubt == "") != (tc.doubt == "") || !strings.Contains(doubt, tc.doubt) {
			t.Errorf("%s: Implausible = %q, want %q", name, doubt, tc.doubt)
		}

		read := tc.writer.Read(tc.record)
		if read.Node != "n1" || read.Region != "eu" {
			t.Errorf("%s: Read attributes the record to node %s in region %s, want n1 in eu", name, read.Node, read.Region)
		}
		if tc.doubt == "" && read.Kind != tc.record.Kind || tc.doubt != "" &&
			(read.Kind != audit.KindForged || read.Detail["claims"] != string(tc.record.Kind)) {
			t.Errorf("%s: Read returned kind %s with detail %v, want the original kind if plausible, or else forged with the original kind in claims",
				name, read.Kind, read.Detail)
		}
	}
}

// verifyTimedRun verifies a run that began at start. Each element of stretches lists the times of some
// records, followed by the time of the checkpoint that covers them.
func verifyTimedRun(
	t *testing.T, start time.Time, records func(at time.Time) audit.Record, stretches ...[]time.Time,
) audit.Report {
	t.Helper()
	v := audit.Verifier{
		NodeKey: func(string) (ed25519.PublicKey, error) { return testPublicKey(1), nil },
		Writer:  func(string) *audit.Writer { return proxy },
	}

	run, tree := audit.Run(uint64(start.UnixMilli())<<16|1), audit.NewTree()
	for _, times := range stretches {
		last := len(times) - 1
		for _, at := range times[:last] {
			r := records(at)
			body := r.AppendJSON(nil)
			v.Add("n1", audit.Frame{Run: run, Seq: tree.Size(), Body: body})
			tree.Append(audit.LeafHash(body))
		}

		c := audit.Checkpoint{Mesh: "m", Node: "n1", Run: run, Size: tree.Size(), Root: tree.Root(),
			Time: times[last]}
		v.Add("n1", audit.Frame{Kind: audit.CheckpointFrame, Run: run, Seq: c.Size, Body: signCheckpoint(t, c, 1)})
	}

	return v.Report()
}

func TestVerifierChecksRecordTimesAgainstCheckpoints(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 12, 1, 12, 0, 0, 0, time.UTC)
	s := func(n int) time.Time { return now.Add(time.Duration(n) * time.Second) }
	wrong := func(n int) time.Time { return s(n).AddDate(-2, 0, 0) }
	ahead := func(n int) time.Time { return s(n).Add(5 * time.Hour) }
	year9999 := time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)
	decision := func(at time.Time) audit.Record { return audit.Record{Kind: audit.KindDecision, Time: at} }
	gap := func(at time.Time) audit.Record {
		return audit.Record{Kind: audit.KindGap, Time: at, Gap: &audit.Span{Count: 1}}
	}

	for name, tc := range map[string]struct {
		start     time.Time
		records   func(time.Time) audit.Record
		stretches [][]time.Time
		want      []audit.FindingKind
	}{
		"in order": {s(0), decision,
			[][]time.Time{{s(0), s(1), s(1)}, {s(90), s(89), s(91)}}, nil},
		"the year 9999": {s(0), decision,
			[][]time.Time{{s(0), s(1)}, {s(2), year9999, s(3), s(3)}}, []audit.FindingKind{audit.FindingForged}},
		"the year 9999, first of all": {s(0), decision, [][]time.Time{{year9999, s(1)}},
			[]audit.FindingKind{audit.FindingForged}},
		"yesterday": {s(0), decision, [][]time.Time{{s(0), s(1)}, {s(2), s(-86400), s(3)}},
			[]audit.FindingKind{audit.FindingForged}},
		"what was missed yesterday": {s(0), gap, [][]time.Time{{s(-86400), s(1)}}, nil},
		"a clock that is wrong all along": {wrong(0), decision,
			[][]time.Time{{wrong(0), wrong(1)}, {wrong(2), wrong(3)}}, nil},
		"one that was behind and is set": {wrong(0), decision,
			[][]time.Time{{wrong(0), wrong(1)}, {wrong(2), s(3), s(3)}, {s(4), s(5)}}, nil},
		"one that was ahead and is set": {ahead(0), decision, [][]time.Time{{ahead(0), s(1), s(1)}, {s(2), s(3)}},
			[]audit.FindingKind{audit.FindingClock}},
		"records that waited while the clock jumped": {s(0), decision,
			[][]time.Time{{s(0), s(1)}, {ahead(2)}, {s(1), ahead(3)}, {ahead(4), s(5)}, {ahead(4), s(6)}},
			[]audit.FindingKind{audit.FindingClock}},
		"long after a jump, a record of before it": {s(0), decision,
			[][]time.Time{{s(0), s(1)}, {ahead(2)}, {ahead(90), ahead(90)}, {s(1), ahead(91)}},
			[]audit.FindingKind{audit.FindingForged}},
		"an idle node sends its old checkpoint again": {s(0), decision,
			[][]time.Time{{s(0), s(1)}, {s(700)}, {s(1)}, {s(701)}, {s(1)}, {s(702), s(703)}}, nil},
		"set back while it is idle": {s(0), decision, [][]time.Time{{s(0), s(1)}, {s(700)}, {s(-3600)}},
			[]audit.FindingKind{audit.FindingClock}},
		"set back while it is idle, then it writes": {s(0), decision,
			[][]time.Time{{s(0), s(1)}, {s(7200)}, {s(60)}, {s(61), s(62)}}, []audit.FindingKind{audit.FindingClock}},
		"the whole run in the year 9999": {year9999, decision, [][]time.Time{{year9999, s(1)}},
			[]audit.FindingKind{audit.FindingClock}},
	} {
		r := verifyTimedRun(t, tc.start, tc.records, tc.stretches...)
		var found []audit.FindingKind
		for _, f := range r.Findings() {
			found = append(found, f.Kind)
		}

		if !slices.Equal(found, tc.want) {
			t.Errorf("%s: findings = %v, want the kinds %v", name, r.Findings(), tc.want)
		}
		if r.OK() == slices.Contains(tc.want, audit.FindingForged) {
			t.Errorf("%s: OK() = %v, want false if and only if a record is forged", name, r.OK())
		}
	}
}
