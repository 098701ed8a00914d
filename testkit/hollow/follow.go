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

// pingRatio makes a node send only every third ping, unless Pool.PingAlways is enabled.
const pingRatio = 3

// follower is a MeshServiceClient that decodes the Follow stream with the node's filter.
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
	return &followStream{MeshService_FollowClient: stream, headStart: f.headStart.Swap(nil), pingAlways: f.pingAlways},
		nil
}

// followStream is a node's stream of changes.
type followStream struct {
	iapmeshv1.MeshService_FollowClient
	headStart  *iapmeshv1.Change // a shared full state for Recv to return first, or nil
	pingAlways *atomic.Bool
}

// Send requests only the changes after headStart, and drops most pings.
func (f *followStream) Send(req *iapmeshv1.FollowRequest) error {
	if start := req.GetStart(); start != nil && f.headStart != nil {
		start.After, start.Scope = f.headStart.Revision, f.headStart.Scope
	}
	if ping := req.GetPing(); ping != nil && ping.Nonce%pingRatio != 1 && !f.pingAlways.Load() {
		return nil
	}
	return f.MeshService_FollowClient.Send(req)
}

// Recv returns headStart first, if it is set, and then the stream's messages.
func (f *followStream) Recv() (*iapmeshv1.FollowResponse, error) {
	whole := f.headStart
	if whole == nil {
		return f.MeshService_FollowClient.Recv()
	}
	f.headStart = nil
	return &iapmeshv1.FollowResponse{Message: &iapmeshv1.FollowResponse_Change{Change: whole}}, nil
}

// shareState fetches the full state through a region's first node, and shares it with all nodes in the
// region. If each node fetched its own copy, 5,000 nodes would push 20 GB through two cores.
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
	_ = stream.Send(&iapmeshv1.FollowRequest{Message: start}) // if this fails, Recv returns the error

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
