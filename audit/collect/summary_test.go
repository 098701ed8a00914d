package collect_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// aggregatorWithRecords returns an aggregator that stores the given records as the log of n1, under one
// checkpoint.
func aggregatorWithRecords(t *testing.T, records ...audit.Record) *collect.Aggregator {
	t.Helper()
	a, err := collect.Open(collect.Config{
		Dir: t.TempDir(), Mesh: "m", Node: "agg", Signer: audit.SignWith(key("agg")), NodeKey: public,
		Peer: func(context.Context) (string, error) { return "n1", nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { a.Close() })

	var bodies []string
	for _, r := range records {
		bodies = append(bodies, string(r.AppendJSON(nil)))
	}
	h := newHandmadeLog("n1", bodies...)
	if _, answers, err := shipMessages(a, "n1", h.framesMessage(), h.checkpointMessage(t, "n1")); len(answers) != 1 {
		t.Fatalf("shipping the records: replies %v, error %v; want one reply", answers, err)
	}
	return a
}

func TestSummarizeCountsActivityPerProvisioningKey(t *testing.T) {
	t.Parallel()
	start := time.Now().UTC().Truncate(time.Second)
	decided := func(second int, route, decision, serving, minting, subject string) audit.Record {
		return audit.Record{Kind: audit.KindDecision, Time: start.Add(time.Duration(second) * time.Second),
			Route: route, Decision: decision,
			Actor: audit.Actor{Subject: subject, ProvisioningKey: serving, MintingProvisioningKey: minting}}
	}

	signIn := func(decision, by string) audit.Record {
		r := decided(15, "", decision, "k1", "k1", "dev/ana")
		r.Kind, r.Detail = audit.KindSignIn, map[string]string{"by": by}
		return r
	}

	a := aggregatorWithRecords(t,
		decided(9, "billing", audit.Allow, "k1", "k1", "dev/early"),
		decided(10, "billing", audit.Allow, "k1", "k1", "dev/ana"),
		decided(11, "billing", audit.Allow, "k1", "k2", "dev/bob"),
		decided(12, "billing", audit.Deny, "k1", "k2", "dev/bob"),
		decided(13, "echo", audit.Allow, "k3", "k1", "dev/ana"),
		decided(14, "k1", audit.Allow, "k3", "k3", "dev/k1"), // contains "k1", but not as a provisioning key
		signIn(audit.Allow, "provider"), signIn(audit.Allow, "host"), signIn(audit.Deny, ""),
		decided(100, "billing", audit.Allow, "k1", "k1", "dev/late"),
	)

	got, err := a.Summarize(t.Context(), &iapmeshv1.SummarizeRequest{
		ProvisioningKeys: []string{"k2", "k1", "k4"},
		From:             timestamppb.New(start.Add(10 * time.Second)),
		To:               timestamppb.New(start.Add(100 * time.Second)),
	})
	if err != nil {
		t.Fatal(err)
	}

	want := []*iapmeshv1.KeyActivity{
		{ProvisioningKey: "k1", SignIns: 1, SignInsRefused: 1, Subjects: []string{"dev/ana", "dev/bob"},
			Decisions: []*iapmeshv1.DecisionCount{
				{Route: "billing", Decision: "allow", By: "both", Records: 1},
				{Route: "billing", Decision: "allow", By: "serving", Records: 1},
				{Route: "billing", Decision: "deny", By: "serving", Records: 1},
				{Route: "echo", Decision: "allow", By: "minting", Records: 1},
			}},
		{ProvisioningKey: "k2", Subjects: []string{"dev/bob"}, Decisions: []*iapmeshv1.DecisionCount{
			{Route: "billing", Decision: "allow", By: "minting", Records: 1},
			{Route: "billing", Decision: "deny", By: "minting", Records: 1},
		}},
	}
	if diff := cmp.Diff(want, got.Keys, protocmp.Transform()); diff != "" {
		t.Errorf("key activity differs (-want +got):\n%s", diff)
	}

	node, _ := public("n1")
	aggregator, _ := public("agg")
	checkpoint, err := audit.OpenCheckpoint(got.Checkpoints["n1"], "n1", node)
	if err != nil || checkpoint.Size != 10 {
		t.Errorf("checkpoint in the summary: size %d, error %v; want size 10", checkpoint.Size, err)
	}
	if _, err := audit.VerifyCountersignature(got.Checkpoints["n1"], "agg", aggregator); err != nil {
		t.Errorf("the checkpoint in the summary has no valid countersignature: %v", err)
	}
}

// A compromised node can write any number of distinct routes and users, so the summary must limit both.
func TestSummarizeLimitsRoutesAndSubjects(t *testing.T) {
	t.Parallel()
	const n = 4200
	records := make([]audit.Record, n)
	for i := range records {
		records[i] = audit.Record{Kind: audit.KindDecision, Time: time.Now(), Route: fmt.Sprint("r", i),
			Decision: audit.Allow,
			Actor:    audit.Actor{Subject: fmt.Sprint("dev/", i), ProvisioningKey: "k1"}}
	}

	got, err := aggregatorWithRecords(t, records...).Summarize(t.Context(),
		&iapmeshv1.SummarizeRequest{ProvisioningKeys: []string{"k1"}})
	if err != nil {
		t.Fatal(err)
	}

	k, sum := got.Keys[0], uint64(0)
	for _, d := range k.Decisions {
		sum += d.Records
	}
	if len(k.Decisions) != 4097 || k.Decisions[0].Route != "" || sum != n {
		t.Errorf("got %d decision counts, the first for route %q, %d records in total; want 4097, the empty overflow route and 4200",
			len(k.Decisions), k.Decisions[0].Route, sum)
	}
	if len(k.Subjects) != 1000 || !k.MoreSubjects {
		t.Errorf("subjects = %d, MoreSubjects = %t; want 1000 and true", len(k.Subjects), k.MoreSubjects)
	}
}

func TestSummarizeRefusesBadRequests(t *testing.T) {
	t.Parallel()
	a := aggregatorWithRecords(t)
	many := make([]string, 1025)
	for i := range many {
		many[i] = fmt.Sprint("k", i)
	}

	for name, keys := range map[string][]string{"no key": nil, "an empty key": {"k1", ""}, "too many": many} {
		_, err := a.Summarize(t.Context(), &iapmeshv1.SummarizeRequest{ProvisioningKeys: keys})
		if !fault.Is(fault.FromStatus(err), fault.Invalid) {
			t.Errorf("%s: got error %v, want Invalid", name, err)
		}
	}
}
