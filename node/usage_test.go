package node_test

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestTruncatedUsageResponseReportsCompleteSince(t *testing.T) {
	t.Parallel()
	oldest, subject := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC), strings.Repeat("a", 1000)
	var all []collect.Opened
	for i := range 5000 {
		all = append(all, collect.Opened{Subject: subject, At: oldest.Add(time.Duration(i) * time.Hour)})
	}

	server := node.UsageServer(all, oldest, oldest.AddDate(1, 0, 0), 0)
	resp, err := server.ListLastOpened(t.Context(), &iapmeshv1.ListLastOpenedRequest{Route: "echo"})
	if err != nil || len(resp.Opened) == 0 || proto.Size(resp) > 3<<20 {
		t.Fatalf("ListLastOpened returned %d bytes, error %v; want a non-empty response of at most 3 MiB",
			proto.Size(resp), err)
	}
	if want := oldest.Add(time.Duration(4999-len(resp.Opened)) * time.Hour); !resp.Since.AsTime().Equal(want) {
		t.Errorf("Since = %v, want %v, the time of the newest omitted entry", resp.Since.AsTime(), want)
	}

	if _, err := server.ListLastOpened(t.Context(), &iapmeshv1.ListLastOpenedRequest{}); !fault.Is(err, fault.Invalid) {
		t.Errorf("ListLastOpened without a user or route: got error %v, want Invalid", err)
	}
}

func TestUsageSinceIsLimitedByRetention(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 6, 1, 0, 0, 0, 0, time.UTC)
	resp, err := node.UsageServer(nil, now.AddDate(0, 0, -40), now, 7*24*time.Hour).ListLastOpened(t.Context(),
		&iapmeshv1.ListLastOpenedRequest{Route: "echo"})
	if err != nil || !resp.Since.AsTime().Equal(now.AddDate(0, 0, -7)) {
		t.Errorf("ListLastOpened = %v, %v; want Since to be 7 days ago, the retention period", resp, err)
	}
}
