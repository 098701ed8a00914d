package profile

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// leaderHeadStart is how long Status queries only the leader, so that a healthy mesh computes its status
	// once.
	leaderHeadStart = time.Second
	pollEvery       = time.Second
)

// Status returns the leader's status, either directly or through a follower.
//
// If control nodes answer but none reaches a leader, Status returns the most recent partial status together
// with the Unavailable error of [Client.Call]. After the first partial answer, it keeps looking for a leader
// for the grace period, because that node may just be partitioned.
func (c *Client) Status(
	ctx context.Context, req *iapmeshv1.GetStatusRequest, grace time.Duration,
) (*iapmeshv1.Status, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	poll := &statusPoll{client: c, req: proto.CloneOf(req), grace: grace, finish: cancel,
		answers: map[string]*iapmeshv1.Status{}}
	poll.req.AnyNode = true

	headStart := leaderHeadStart
	if deadline, ok := ctx.Deadline(); ok {
		headStart = min(headStart, time.Until(deadline)/2)
	}
	waiting, endHeadStart := context.WithTimeout(ctx, headStart)
	defer endHeadStart()
	poll.running.Go(func() {
		<-waiting.Done()
		poll.start(ctx, c.candidates())
	})

	// This call omits any_node, because the profile learns control node addresses only from the leader itself.
	var resp *iapmeshv1.GetStatusResponse
	attempts := 0
	err := c.Call(ctx, func(ctx context.Context, to grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		attempts++
		if attempts > 2 { // a healthy mesh needs at most two attempts to find the leader
			endHeadStart()
		}
		resp, err = iapmeshv1.NewClusterServiceClient(to).GetStatus(ctx, req, o...)
		return err
	})
	cancel()
	poll.running.Wait()
	if !fault.Is(err, fault.Unavailable) {
		return resp.GetStatus(), err
	}

	best := poll.best()
	if best != nil && !best.WithoutLeader {
		return best, nil
	}
	return best, err
}

// statusPoll queries all control nodes in parallel, so that a node that drops packets causes no delay.
type statusPoll struct {
	client  *Client
	req     *iapmeshv1.GetStatusRequest
	grace   time.Duration
	finish  context.CancelFunc
	running sync.WaitGroup

	mu      sync.Mutex
	answers map[string]*iapmeshv1.Status // latest status by polled address; nil until the node responds
}

// start launches a poller for each address that is not yet being polled.
func (p *statusPoll) start(ctx context.Context, addresses []string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, address := range addresses {
		if _, polled := p.answers[address]; polled || len(p.answers) >= maxLearned || ctx.Err() != nil {
			continue
		}

		p.answers[address] = nil
		p.running.Go(func() {
			for range wait.NowAndTicks(ctx, pollEvery) {
				if p.ask(ctx, address) {
					p.finish()
					return
				}
			}
		})
	}
}

// ask queries one node and records its status. It reports whether this is the leader's status. It ignores
// errors, because the concurrent search for the leader reports them.
func (p *statusPoll) ask(ctx context.Context, address string) (complete bool) {
	var status *iapmeshv1.Status
	err := p.client.CallNode(ctx, "", address,
		func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
			resp, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, p.req, opts...)
			status = resp.GetStatus()
			return err
		})
	if err != nil || status == nil {
		return false
	}

	p.mu.Lock()
	first := p.answers[address] == nil
	p.answers[address] = status
	p.mu.Unlock()

	if first && status.WithoutLeader {
		p.start(ctx, controlAddresses(status)) // the profile may list only nodes in the minority partition
		p.running.Go(func() {
			_ = wait.Sleep(ctx, p.grace)
			p.finish()
		})
	}
	return !status.WithoutLeader
}

// best returns the leader's status, or else the partial status with the highest revision, or else nil.
func (p *statusPoll) best() (best *iapmeshv1.Status) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, status := range p.answers {
		switch {
		case status == nil:
		case !status.WithoutLeader:
			return status
		case best == nil || revisionOf(best).Before(revisionOf(status)):
			best = status
		}
	}
	return best
}

func revisionOf(s *iapmeshv1.Status) revision.Revision {
	r := s.GetRevision()
	return revision.Revision{Epoch: r.GetEpoch(), Term: r.GetTerm(), Index: r.GetIndex()}
}

// controlAddresses returns the mesh addresses of the active control nodes in a status.
func controlAddresses(s *iapmeshv1.Status) (addresses []string) {
	for _, n := range s.GetNodes() {
		node := n.GetNode()
		if node.GetState() == iapmeshv1.NodeState_NODE_STATE_ACTIVE && node.GetAddresses().GetMesh() != "" &&
			slices.Contains(node.GetRoles(), iapmeshv1.Role_ROLE_CONTROL) {
			addresses = append(addresses, node.GetAddresses().GetMesh())
		}
	}
	return addresses
}
