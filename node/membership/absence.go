package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// How a private proxy returns whose key allows a long absence. See docs/decisions/0085.

// The bounds of the search for control nodes that the view does not have.
const (
	firstSearch = time.Second // those that it has come first
	maxSearch   = 30 * time.Second
	maxLocated  = 32
	maxLocate   = 64 << 10 // bytes of an answer
)

// OldView says why this node must refuse all requests, whatever their routes allow; nil if it need not. Ask
// before you load the view by which you decide.
func (m *Membership) OldView() error {
	v := m.Source.Load()
	if v == nil {
		return fault.New(fault.Unavailable, "no view of the mesh yet")
	}
	own := v.Keyring.Nodes[m.Identity.NodeID]
	if own == nil || !own.Private {
		return nil
	}
	old := false
	if v.Keyring.AllowedAbsence(own) != 0 {
		// Not by the saved age: a machine without a battery starts with the time at which it stopped.
		age, known := m.Freshness.AgeSinceStart()
		old = !known || age >= keyring.ExpireAfter || own.State == keyring.NodeExpired
	} else if age, known := m.Freshness.Age(); known && age >= keyring.ExpireAfter {
		// It may have been bound to such a key meanwhile. Other proxies send it requests again once it has renewed
		// its certificate, and then the present state is only a moment away.
		old = m.Now().Before(m.Presented.Certificate().Leaf.NotAfter)
	}
	if old {
		return fault.New(fault.Unavailable, "this node may have been away for long, and serves nobody before a "+
			"control node has sent it the present state")
	}
	return nil
}

// absent reports whether a view is more than a day old, and says that this node may be away for so long.
func (m *Membership) absent(v *state.View) bool {
	own := v.Keyring.Nodes[m.Identity.NodeID]
	if own == nil || v.Keyring.AllowedAbsence(own) == 0 {
		return false
	}
	age, known := m.Freshness.Age()
	return !known || age >= keyring.ExpireAfter
}

// findLaterControlNodes looks for the control nodes of today while this node is absent, and no leader answers
// it. Views have them until the node has the present state.
func (m *Membership) findLaterControlNodes(ctx context.Context) error {
	backoff := wait.Backoff{First: firstSearch, Max: maxSearch}
	introduced := false
	for wait.Sleep(ctx, wait.Jitter(backoff.Next())) == nil {
		v := m.Source.Followed()
		switch {
		case v == nil:
		case !m.absent(v):
			if introduced {
				m.Source.Introduce(nil)
			}
			introduced = false
		case time.Since(m.LastAnswer()) >= trustedFor:
			nodes, err := m.searchControlNodes(ctx, v.Keyring)
			if err != nil {
				m.Quiet.Warn("found no control node that this node can verify", "error", err)
				continue
			}
			m.Source.Introduce(nodes)
			introduced = true
		}
	}
	return nil
}

// searchControlNodes asks at all addresses that it knows or is told, until a server proves to be a control
// node. It returns the control nodes that this one names.
func (m *Membership) searchControlNodes(ctx context.Context, s *keyring.Snapshot) ([]*keyring.Node, error) {
	queue := slices.Clone(m.JoinAddresses)
	for _, n := range m.Leader.Candidates() {
		queue = append(queue, n.Address)
	}
	errs := []error{fault.New(fault.Unavailable, "join.addresses must lead to a node of the mesh")}
	for i := 0; i < min(len(queue), maxLocated) && ctx.Err() == nil; i++ {
		if slices.Contains(queue[:i], queue[i]) {
			continue
		}
		named, err := m.locate(ctx, s, queue[i])
		if err == nil {
			return controlRecords(named), nil
		}
		errs = append(errs, err)
		for _, n := range named {
			queue = append(queue, n.Address)
		}
	}
	return nil, errors.Join(errs...)
}

// locate asks a server where the control nodes are. With an error, its answer is only a hint.
func (m *Membership) locate(
	ctx context.Context, s *keyring.Snapshot, address string,
) ([]*iapmeshv1.ControlNode, error) {
	ctx, cancel := context.WithTimeout(ctx, AnswerWithin)
	defer cancel()
	conn, err := m.Dialer.DialUnverified(ctx, address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	client, err := grpc.NewClient("passthrough:///"+conn.RemoteAddr().String(), conn.DialOptions()...)
	if err != nil {
		return nil, fault.New(fault.Internal, "locate: %w", err)
	}
	defer client.Close()
	resp, err := iapmeshv1.NewEnrollServiceClient(client).Locate(ctx, &iapmeshv1.LocateRequest{},
		grpc.MaxCallRecvMsgSize(maxLocate))
	if err != nil {
		return nil, fault.FromStatus(err)
	}
	return resp.ControlNodes[:min(len(resp.ControlNodes), maxLocated)],
		s.VerifyLaterControlNode(conn.ConnectionState().PeerCertificates[0], resp.Succession, m.Now())
}

// controlRecords has as much of each node as a connection to it needs.
func controlRecords(named []*iapmeshv1.ControlNode) (out []*keyring.Node) {
	for _, n := range named {
		if len(n.PublicKey) == ed25519.PublicKeySize {
			out = append(out, &keyring.Node{ID: n.NodeId, Name: n.NodeId, Region: n.Region, PublicKey: n.PublicKey,
				Roles: []keyring.Role{keyring.RoleControl}, State: keyring.NodeActive,
				Addresses: keyring.Addresses{Mesh: n.Address}})
		}
	}
	return out
}
