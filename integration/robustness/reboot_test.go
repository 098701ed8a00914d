package robustness_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var (
	rebootedNodes = []string{theLeader, aFollower, aProxy}
	// Raft retries an unreachable follower after about 10, 20 and 30 seconds, so a node that returns after one
	// of these downtimes has just missed a retry. After the longer one, the node no longer counts as live.
	downtimes = []string{"12s", "22s"}
)

// catchUpDeadline is how long a control node may take to become ready. It is less than the rest of Raft's
// backoff after any of the downtimes.
const catchUpDeadline = 6 * time.Second

// reboot keeps a node down for longer than Raft's backoff, and revokes a session meanwhile. If the leader
// is healthy, the node must not become ready before it has the revocation. The arguments are the node, the
// downtime and the kind of revocation.
func (c *cluster) reboot(args []string) error {
	if len(c.controls) < 3 && args[0] != aProxy {
		return errNotApplicable
	}
	downtime, err := time.ParseDuration(args[1])
	c.must(err)

	c.must(c.settle(nil))
	if c.etcd == nil {
		c.awaitVoters()
	}

	browsers, err := c.newSessions(1)
	if err != nil {
		return err
	}
	m := c.nodeFor(args[0], nil)
	if m == nil {
		return errNotApplicable
	}

	c.kill(m)
	r := c.beginRevocation(args[2], browsers[0])
	<-time.After(downtime)

	before := c.status()
	c.must(c.restart([]string{m.Name}))
	late := within(catchUpDeadline, m.ready)
	c.eventually("liveness", m.ready)
	stale := c.checkCurrent(m, r)

	// A node that starts during an election may serve from its stored view.
	if after := c.status(); after.Leader == before.Leader && after.Revision.Term == before.Revision.Term {
		if stale != nil {
			c.t.Fatalf("safety: %s is ready after a reboot, but %v", m.nodeName(), stale)
		}
		if late != nil && m.isControl() && m.etcd == nil {
			c.t.Fatalf("liveness: the control node is not ready within %s after a reboot: %v", catchUpDeadline, late)
		}
	}

	c.finishRevocation(r)
	return nil
}

// checkCurrent returns an error if a node lacks a revocation.
func (c *cluster) checkCurrent(m *machine, r pendingRevocation) error {
	if m.isProxy() {
		if r.browser.session.try(c.t.Context(), m) == nil {
			return fmt.Errorf("revoked %s works there", r.browser.session)
		}
		return nil
	}

	client := c.dial()
	defer client.Close()

	// A control node answers this call from its own view.
	var list *iapmeshv1.ListRevocationsResponse
	c.eventually("liveness", func() error {
		return client.CallNode(c.t.Context(), "", m.API(),
			func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) (err error) {
				list, err = iapmeshv1.NewRevocationServiceClient(conn).ListRevocations(ctx,
					&iapmeshv1.ListRevocationsRequest{}, opts...)
				return err
			})
	})

	if !slices.ContainsFunc(list.Revocations, func(s *iapmeshv1.RevocationStatus) bool {
		return s.Revocation.Value == r.value && !s.Revocation.At.AsTime().Before(r.began)
	}) {
		return errors.New("it does not list the revocation")
	}
	return nil
}
