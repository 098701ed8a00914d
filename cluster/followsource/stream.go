package followsource

import (
	"context"
	"math"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/revision"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	probeTimeout = 3 * time.Second
	// freshWithin is the maximum age of a view whose control node counts as being in contact with the leader.
	// It is well below StaleAfter, so that no control node looks fresh just after the leader was lost.
	freshWithin = StaleAfter / 2
)

// observedClient opens Follow streams that report their progress to a Selector.
type observedClient struct {
	iapmeshv1.MeshServiceClient
	selector *Selector
	nodeID   string
}

// Follow implements MeshServiceClient. The caller must cancel ctx when it is done with the stream.
func (c observedClient) Follow(
	ctx context.Context, o ...grpc.CallOption,
) (iapmeshv1.MeshService_FollowClient, error) {
	s := &stream{selector: c.selector, nodeID: c.nodeID}
	s.ctx, s.cancel = context.WithCancelCause(ctx)

	c.selector.mu.Lock()
	c.selector.current = s
	c.selector.mu.Unlock()

	var err error
	if s.MeshService_FollowClient, err = c.MeshServiceClient.Follow(s.ctx, o...); err != nil {
		return nil, s.explain(err)
	}
	return s, nil
}

// stream is a Follow stream that its Selector observes and can end.
type stream struct {
	iapmeshv1.MeshService_FollowClient
	selector *Selector
	nodeID   string
	ctx      context.Context
	cancel   context.CancelCauseFunc
}

// Recv implements grpc.BidiStreamingClient. Every change counts as progress, so that a long download of the
// full state is never interrupted.
func (s *stream) Recv() (*iapmeshv1.FollowResponse, error) {
	m, err := s.MeshService_FollowClient.Recv()
	if err != nil {
		return nil, s.explain(err)
	}

	if m.GetChange() != nil {
		s.selector.confirm(0)
	} else if age, known := ageOf(m.GetPong()); known {
		s.selector.confirm(age)
	}
	return m, nil
}

// explain replaces gRPC's error with the reason for which the stream was canceled, if there is one.
func (s *stream) explain(err error) error {
	if cause := context.Cause(s.ctx); cause != nil {
		return cause
	}
	return err
}

// ageOf returns the age of the responder's view, or false if the age is unknown or out of range.
func ageOf(p *iapmeshv1.Pong) (time.Duration, bool) {
	if p == nil || p.GetStale() || p.GetAgeMs() > math.MaxInt32 {
		return 0, false
	}
	return time.Duration(p.GetAgeMs()) * time.Millisecond, true
}

// probeAll probes the candidates in parallel, and returns the first one that suits a node at revision have.
// It returns nil if there is none.
func probeAll(
	ctx context.Context, candidates map[string]iapmeshv1.MeshServiceClient, meshID string,
	have revision.Revision, accept func(*iapmeshv1.Pong, revision.Revision) bool,
) *source {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	results := make(chan *source, len(candidates))
	for id, client := range candidates {
		go func() {
			if pong := probe(ctx, client, meshID); pong != nil && accept(pong, have) {
				results <- &source{id: id, client: client}
			} else {
				results <- nil
			}
		}()
	}

	for range candidates {
		if found := <-results; found != nil {
			return found
		}
	}
	return nil
}

func improves(p *iapmeshv1.Pong, have revision.Revision) bool {
	return have.Before(revisionOf(p)) || isCurrent(p, have)
}

// isCurrent reports whether a control node has revision have, and is in contact with the leader.
func isCurrent(p *iapmeshv1.Pong, have revision.Revision) bool {
	age, known := ageOf(p)
	return !revisionOf(p).Before(have) && known && age < freshWithin
}

func revisionOf(p *iapmeshv1.Pong) revision.Revision {
	at := p.GetRevision()
	return revision.Revision{Epoch: at.GetEpoch(), Term: at.GetTerm(), Index: at.GetIndex()}
}

// probe sends one ping on a new Follow stream, which ends with ctx. It returns nil if the control node does
// not respond or refuses followers.
func probe(ctx context.Context, client iapmeshv1.MeshServiceClient, meshID string) *iapmeshv1.Pong {
	stream, err := client.Follow(ctx)
	if err != nil {
		return nil
	}

	// No state ever reaches this epoch, so the control node sends no changes.
	start := &iapmeshv1.FollowStart{MeshId: meshID, After: &iapmeshv1.Revision{Epoch: math.MaxUint64}}
	for _, request := range []*iapmeshv1.FollowRequest{
		{Message: &iapmeshv1.FollowRequest_Start{Start: start}},
		{Message: &iapmeshv1.FollowRequest_Ping{Ping: &iapmeshv1.Ping{Nonce: 1}}},
	} {
		if stream.Send(request) != nil {
			return nil
		}
	}

	response, _ := stream.Recv() // nil after an error
	return response.GetPong()
}
