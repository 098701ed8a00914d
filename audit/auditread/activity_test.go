package auditread_test

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit/auditread"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// aggregator is a fake aggregator with firstHand records of its own and copies records from other
// aggregators. It reports that number of sign-ins, decisions and refusals.
type aggregator struct{ firstHand, copies uint64 }

func (a aggregator) summarize(
	_ context.Context, req *iapmeshv1.SummarizeRequest, _ ...grpc.CallOption,
) (*iapmeshv1.SummarizeResponse, error) {
	n := a.firstHand
	if req.Copies {
		n += a.copies
	}
	return &iapmeshv1.SummarizeResponse{Keys: []*iapmeshv1.KeyActivity{{ProvisioningKey: "k", SignIns: n,
		Decisions: []*iapmeshv1.DecisionCount{{Route: "billing", Records: n}}}},
		Refusals: []*iapmeshv1.RefusalCount{{Route: "billing", Records: n}}}, nil
}

func TestSummariesCountReplicatedRecordsOnce(t *testing.T) {
	t.Parallel()
	for name, aggregators := range map[string][]aggregator{
		"no copies":                    {{7, 0}, {3, 0}},
		"some copies":                  {{7, 1}, {3, 4}},
		"all copies":                   {{7, 3}, {3, 7}},
		"the other one is lost":        {{7, 3}},
		"its replacement still copies": {{7, 3}, {0, 5}},
	} {
		var answers []auditread.Summary
		for _, a := range aggregators {
			answer, err := auditread.AskSummary(t.Context(), a.summarize, &iapmeshv1.SummarizeRequest{}, len(aggregators))
			if err != nil {
				t.Fatal(err)
			}
			answers = append(answers, answer)
		}

		if _, n := auditread.Refusals(answers); n != 10 {
			t.Errorf("%s: %d refusals, want 10", name, n)
		}
		if k := auditread.TotalActivity(answers)["k"]; k.SignIns != 10 || len(k.Decisions) != 1 ||
			k.Decisions[0].Records != 10 {
			t.Errorf("%s: key activity = %v, want 10 sign-ins and 10 decisions on one route", name, k)
		}
	}
}

func TestAddActivitySumsKeyUsageCounters(t *testing.T) {
	t.Parallel()
	total := &iapmeshv1.KeyActivity{Joins: 1, JoinsRefused: 2, CallsRefused: 3}

	auditread.AddActivity(total, &iapmeshv1.KeyActivity{Joins: 10, JoinsRefused: 20, CallsRefused: 30})

	if total.Joins != 11 || total.JoinsRefused != 22 || total.CallsRefused != 33 {
		t.Errorf("total = %v, want 11 joins, 22 refused joins and 33 refused calls", total)
	}
}
