package integration_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// An idle proxy skips reports that have not changed. A single report field that changes by itself would
// make every node report every second.
func TestIdleProxySkipsUnchangedStatusReports(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	mesh.AddNode("px", "proxy")

	err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		watch, err := iapmeshv1.NewClusterServiceClient(conn).WatchStatus(ctx, // GetStatus would make the proxy send a report
			&iapmeshv1.WatchStatusRequest{Interval: durationpb.New(200 * time.Millisecond)})
		for err == nil {
			var resp *iapmeshv1.WatchStatusResponse
			resp, err = watch.Recv()
			for _, n := range resp.GetStatus().GetNodes() {
				if n.Node.Name == "px-1" && n.Live && resp.Status.At.AsTime().Sub(n.ReportedAt.AsTime()) > 3*time.Second {
					return nil
				}
			}
		}
		return err
	})
	if err != nil {
		t.Errorf("the idle proxy never went 3 s without a report: %v", err)
	}
}
