package auditread

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// An aggregator has the records that nodes sent to it directly, and may have copies of other aggregators'
// records. Summing the direct counts misses the records of a lost aggregator, while a single aggregator's
// count with copies misses the records that it has not copied yet. Neither method counts a record twice, so
// the larger count is used.

// Summary holds one aggregator's counts, without and with copied records. The zero value is an empty summary.
type Summary struct {
	FirstHand, WithCopies *iapmeshv1.SummarizeResponse
}

// Summarize is the signature of AuditServiceClient.Summarize.
type Summarize func(context.Context, *iapmeshv1.SummarizeRequest,
	...grpc.CallOption) (*iapmeshv1.SummarizeResponse, error)

// AskSummary requests a Summary from one aggregator. aggregators is the number of aggregators in the mesh.
// Errors from summarize are returned unchanged.
func AskSummary(
	ctx context.Context, summarize Summarize, req *iapmeshv1.SummarizeRequest, aggregators int,
	opts ...grpc.CallOption,
) (a Summary, err error) {
	if aggregators > 1 {
		if a.FirstHand, err = summarize(ctx, req, opts...); err != nil {
			return Summary{}, err
		}
	}
	req = proto.CloneOf(req)
	req.Copies = true
	if a.WithCopies, err = summarize(ctx, req, opts...); err != nil {
		return Summary{}, err
	}
	return a, nil
}

// TotalActivity combines the aggregators' summaries into mesh-wide counts, by key ID.
func TotalActivity(answers []Summary) map[string]*iapmeshv1.KeyActivity {
	total := map[string]*iapmeshv1.KeyActivity{}
	of := func(key string) *iapmeshv1.KeyActivity {
		if total[key] == nil {
			total[key] = &iapmeshv1.KeyActivity{ProvisioningKey: key}
		}
		return total[key]
	}

	for _, a := range answers {
		for _, k := range a.FirstHand.GetKeys() {
			AddActivity(of(k.ProvisioningKey), k)
		}
	}

	for _, a := range answers {
		for _, k := range a.WithCopies.GetKeys() {
			mergeActivity(of(k.ProvisioningKey), k, func(x, y uint64) uint64 { return max(x, y) })
		}
	}
	return total
}

// AddActivity adds the counts in more, which may be nil, to the counts in to.
func AddActivity(to, more *iapmeshv1.KeyActivity) {
	mergeActivity(to, more, func(x, y uint64) uint64 { return x + y })
}

func mergeActivity(to, more *iapmeshv1.KeyActivity, both func(x, y uint64) uint64) {
	to.SignIns = both(to.SignIns, more.GetSignIns())
	to.SignInsRefused = both(to.SignInsRefused, more.GetSignInsRefused())
	to.Joins, to.JoinsRefused = both(to.Joins, more.GetJoins()), both(to.JoinsRefused, more.GetJoinsRefused())
	to.CallsRefused = both(to.CallsRefused, more.GetCallsRefused())
	to.Subjects = slices.Compact(slices.Sorted(slices.Values(slices.Concat(to.Subjects, more.GetSubjects()))))
	to.MoreSubjects = to.MoreSubjects || more.GetMoreSubjects()

	type kind struct{ route, decision, by string }
	rows := map[kind]*iapmeshv1.DecisionCount{}
	for _, d := range to.Decisions {
		rows[kind{d.Route, d.Decision, d.By}] = d
	}
	for _, d := range more.GetDecisions() {
		if row := rows[kind{d.Route, d.Decision, d.By}]; row != nil {
			row.Records = both(row.Records, d.Records)
		} else {
			to.Decisions = append(to.Decisions, proto.CloneOf(d))
		}
	}
}

// Refusals combines the aggregators' refusal summaries into mesh-wide counts of refused requests.
func Refusals(answers []Summary) (counts []*iapmeshv1.RefusalCount, total uint64) {
	sum := func(counts []*iapmeshv1.RefusalCount) (n uint64) {
		for _, c := range counts {
			n += c.Records
		}
		return n
	}
	for _, a := range answers {
		counts = append(counts, a.FirstHand.GetRefusals()...)
	}
	total = sum(counts)
	for _, a := range answers {
		if n := sum(a.WithCopies.GetRefusals()); n > total {
			counts, total = a.WithCopies.GetRefusals(), n
		}
	}
	return counts, total
}

// CountsAllRefusals reports whether Refusals would include the refusals that nodes only counted. An
// aggregator of release 0.8 omits them from its summary, although a search finds them.
func CountsAllRefusals(answers []Summary) bool {
	return !slices.ContainsFunc(answers, func(a Summary) bool {
		return a.WithCopies.GetFilterVersion() < actionFilterVersion
	})
}
