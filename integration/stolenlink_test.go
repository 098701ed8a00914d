package integration_test

import (
	"context"
	"log/slog"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// callAs makes one call to the leader with the node identity in a data directory, as a thief of that
// directory could.
func callAs(
	ctx context.Context, dataDir string, f func(context.Context, iapmeshv1.MeshServiceClient) error,
) error {
	l, err := stolenLink(ctx, dataDir)
	if err != nil {
		return err
	}
	defer l.Close()
	return l.Call(ctx, "call as a thief", func(ctx context.Context, c iapmeshv1.MeshServiceClient,
		_ ...grpc.CallOption) error {
		return f(ctx, c)
	})
}

// listRangesAs asks an aggregator which audit records it has, with the node identity in a data directory.
func listRangesAs(ctx context.Context, dataDir string, aggregator *iapmeshv1.Node) error {
	l, err := stolenLink(ctx, dataDir)
	if err != nil {
		return err
	}
	defer l.Close()
	conn, err := grpc.NewClient("passthrough:///"+aggregator.Addresses.Mesh,
		l.Dialer.DialOptions(peer.ProtoAudit, aggregator.Id)...)
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = iapmeshv1.NewAuditCopyServiceClient(conn).ListRanges(ctx, &iapmeshv1.ListRangesRequest{})
	return fault.FromStatus(err)
}

func stolenLink(ctx context.Context, dataDir string) (*leaderclient.Client, error) {
	id, err := identity.Read(ctx, seal.Directory{Path: dataDir})
	if err != nil {
		return nil, err
	}
	dialer, err := id.Dialer(peer.DialConfig{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return nil, err
	}
	return &leaderclient.Client{Dialer: dialer, ControlNodes: id.ControlNodes}, nil
}
