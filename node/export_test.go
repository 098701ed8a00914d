package node

import (
	"context"
	"crypto/ed25519"
	"log/slog"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// UsageServer serves UsageService from a list, and a log that begins at a time.
func UsageServer(all []collect.Opened, oldest, now time.Time, keep time.Duration) iapmeshv1.UsageServiceServer {
	return usageServer{keep: keep, now: func() time.Time { return now },
		lastOpened: func(context.Context, string, string) ([]collect.Opened, time.Time, error) {
			return all, oldest, nil
		}}
}

// RotationLeader is the leader as rotation sees it, asked by the identity in a data directory.
func RotationLeader(ctx context.Context, dataDir string) (interface {
	ProposeSuccessor(ctx context.Context, key string, public ed25519.PublicKey) error
	CompleteRotation(ctx context.Context, key, successor string) error
}, error) {
	l, err := stolenLink(ctx, dataDir)
	return rotationLeader{l}, err
}

// Call makes one call of the leader by the identity in a data directory, as whoever stole it can.
func Call(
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

// ListRanges asks an aggregator what it has, by the identity in a data directory.
func ListRanges(ctx context.Context, dataDir string, aggregator *iapmeshv1.Node) error {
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

// Assemble makes all parts of the node, as Run does before it starts them, and closes them again.
func (n *Node) Assemble(ctx context.Context) error {
	return withDeadline(ctx, 0, n.logger, func(stop *shutdown) error {
		p, err := (&assembly{Node: n, stop: stop, disks: n.newDisks()}).assemble(ctx)
		if err != nil {
			return err
		}
		defer p.close()
		ended, end := context.WithCancel(ctx)
		end()
		for _, part := range p.base {
			if part.name == "raft" { // only its end frees its directory
				_ = part.run(ended)
			}
		}
		return nil
	})
}

// JoinAnew is what Run does for a node that has left by its key's rule, after it has tried to upload its log.
func (n *Node) JoinAnew(ctx context.Context) error { return n.joinSuccessor(ctx, nil) }

// Parts of a node's report.
var (
	DescribeUpstreams = describeUpstreams
	StillAggregators  = stillAggregators
)

// FirstAggregator is the id of the aggregator that a node prefers.
func FirstAggregator(v *state.View, id, region string) string {
	a := &assembly{Node: &Node{config: Config{Region: region}, id: &identity.Identity{}}}
	a.id.NodeID = id
	return a.nearAggregators(v)[0].ID
}

// Read returns the present token.
func (t JoinToken) Read(ctx context.Context) (string, error) { return t.read(ctx) }
