package hollow

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// pingsSpared is of how many pings a node sends one, unless the pool says otherwise: see Pool.PingAlways.
const pingsSpared = 3

// follower is the client by which a node follows. It decodes through the node's filter.
type follower struct {
	iapmeshv1.MeshServiceClient
	*node
}

// Follow implements MeshServiceClient.
func (f follower) Follow(
	ctx context.Context, o ...grpc.CallOption,
) (iapmeshv1.MeshService_FollowClient, error) {
	stream, err := f.MeshServiceClient.Follow(ctx, append(o, grpc.ForceCodecV2(f.filter))...)
	if err != nil {
		return nil, err
	}
	return &following{MeshService_FollowClient: stream, headStart: f.headStart.Swap(nil), pingAlways: f.pingAlways},
		nil
}

// following is one stream of changes.
type following struct {
	iapmeshv1.MeshService_FollowClient
	headStart  *iapmeshv1.Change // a whole state that Recv has yet to return; nil: none
	pingAlways *atomic.Bool
}

// Send asks for the changes after the head start, and leaves pings out.
func (f *following) Send(req *iapmeshv1.FollowRequest) error {
	if start := req.GetStart(); start != nil && f.headStart != nil {
		start.After, start.Scope = f.headStart.Revision, f.headStart.Scope
	}
	if ping := req.GetPing(); ping != nil && ping.Nonce%pingsSpared != 1 && !f.pingAlways.Load() {
		return nil
	}
	return f.MeshService_FollowClient.Send(req)
}

// Recv returns the head start first.
func (f *following) Recv() (*iapmeshv1.FollowResponse, error) {
	whole := f.headStart
	if whole == nil {
		return f.MeshService_FollowClient.Recv()
	}
	f.headStart = nil
	return &iapmeshv1.FollowResponse{Message: &iapmeshv1.FollowResponse_Change{Change: whole}}, nil
}

// shareState has the first of a region's nodes fetch the whole state for all of them. If each did so itself,
// 5,000 nodes would send 20 GB through two cores.
func shareState(ctx context.Context, region []*run) error {
	whole, err := region[0].fetchState(ctx)
	if err != nil {
		return fmt.Errorf("%s fetches the state: %w", region[0].id.Name, err)
	}
	for _, r := range region {
		r.headStart.Store(&iapmeshv1.Change{Revision: whole.Revision, Reset_: true, Scope: whole.Scope,
			Entries: r.filter.needed(whole.Entries)})
	}
	return nil
}

func (p *parts) fetchState(ctx context.Context) (*iapmeshv1.Change, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	client, err := p.link.Node(p.link.Candidates()[0])
	if err != nil {
		return nil, err
	}
	stream, err := client.Follow(ctx)
	if err != nil {
		return nil, fault.FromStatus(err)
	}
	start := &iapmeshv1.FollowRequest_Start{Start: &iapmeshv1.FollowStart{MeshId: p.id.MeshID}}
	_ = stream.Send(&iapmeshv1.FollowRequest{Message: start}) // if it fails, Recv says why
	var entries []*iapmeshv1.Entry
	for {
		m, err := stream.Recv()
		if err != nil {
			return nil, fault.FromStatus(err)
		}
		part := m.GetChange()
		if !part.GetReset_() {
			return nil, fault.New(fault.Internal, "the stream does not begin with a whole state")
		}
		entries = slices.Concat(entries, part.Entries)
		if !part.More {
			part.Entries = entries
			return part, nil
		}
	}
}
