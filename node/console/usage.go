package console

import (
	"context"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// usageWithin is how long a page waits for the aggregators before it says "Unknown".
const usageWithin = 5 * time.Second

// addUsage asks the aggregators which access is used, and returns why that may not be known.
func (v *visit) addUsage(resp *iapmeshv1.ListAccessResponse, route string) (notes string) {
	nodes := v.status().Nodes
	ctx, cancel := context.WithTimeout(v.r.Context(), usageWithin)
	defer cancel()
	access.AddUsage(ctx, resp, route, nodes, v.askUsage)
	return v.forPeople(strings.Join(resp.UsageNotes, " "))
}

func (v *visit) askUsage(
	ctx context.Context, aggregator *iapmeshv1.Node, req *iapmeshv1.ListLastOpenedRequest,
) (*iapmeshv1.ListLastOpenedResponse, error) {
	n := v.view.Keyring.Nodes[aggregator.Id]
	if n == nil {
		return nil, fault.New(fault.Unavailable, "this node does not have the data yet")
	}
	conn, err := v.cfg.Aggregator(n)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return iapmeshv1.NewUsageServiceClient(conn).ListLastOpened(ctx, req)
}

// usageCells are "Last accessed" and "Used in 30 days". They are empty where there is no access and no use.
func usageCells(resp *iapmeshv1.ListAccessResponse, a *iapmeshv1.Access) (last, used cell) {
	now := resp.At.AsTime()
	switch {
	case a.LastOpenedAt != nil:
		last.Text = when(a.LastOpenedAt.AsTime(), now)
	case a.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO:
		return last, used
	case resp.LogSince != nil:
		last.Text = "Not since " + when(resp.LogSince.AsTime(), now)
	default:
		last.Text = "Unknown"
	}
	switch a.Used {
	case iapmeshv1.AccessUsed_ACCESS_USED_YES:
		return last, cell{Text: "Yes"}
	case iapmeshv1.AccessUsed_ACCESS_USED_NO:
		return last, cell{State: warning, Text: "No"}
	}
	return last, cell{State: off, Text: "Unknown"}
}
