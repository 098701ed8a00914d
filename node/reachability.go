package node

import (
	"context"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/reachability"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// monitorReachability returns the monitor that ends this node's leadership if other nodes cannot connect to
// it, and the function that runs the controller under that monitor.
func (a *assembly) monitorReachability() (*reachability.Monitor, func(context.Context) error) {
	cfg := reachability.Config{
		NodeID: a.id.NodeID, Keyring: a.currentKeyring, Ask: a.askWitness, Logger: a.logger,
		Term: func() uint64 {
			term, _ := a.control.Leading()
			return uint64(term)
		},
		LastReport: func(id string) (*iapmeshv1.NodeReport, time.Duration) {
			report, _ := a.control.Reports.Get(id)
			return report.NodeReport, a.env.Now().Sub(report.At)
		},
	}

	if a.raft != nil {
		cfg.Engine = raftElections{a.raft}
		return reachability.NewMonitor(cfg), a.control.Run
	}

	campaign := &reachability.Campaign{Lead: a.control.Run, Leader: a.store.Leader}
	cfg.Engine = campaign
	return reachability.NewMonitor(cfg), campaign.Run
}

func (a *assembly) askWitness(
	ctx context.Context, n *keyring.Node,
) (*iapmeshv1.ProbeControlNodesResponse, error) {
	if n.ID == a.id.NodeID { // the firewall may block a node's connections to itself, too
		return a.newProber().Probe(ctx), nil
	}

	conn, err := a.dialNode(n)
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	client := iapmeshv1.NewReachabilityServiceClient(conn)
	return client.ProbeControlNodes(ctx, &iapmeshv1.ProbeControlNodesRequest{})
}

func (a *assembly) newProber() *reachability.Prober {
	p := &reachability.Prober{
		NodeID: a.id.NodeID, Keyring: a.currentKeyring, Caller: callerNode, CanLead: a.canLead, Dial: a.env.NetDial,
		Handshake: func(ctx context.Context, n *keyring.Node) error {
			conn, err := a.dialer.Dial(ctx, peer.ProtoMesh, n.ID, n.Addresses.Mesh)
			if err == nil {
				_ = conn.Close() // nothing was sent
			}
			return err
		},
	}
	if p.Dial == nil {
		p.Dial = new(net.Dialer).DialContext
	}
	return p
}

func (a *assembly) currentKeyring() *keyring.Snapshot {
	if v := a.source.Load(); v != nil {
		return v.Keyring
	}
	return nil
}

// canLead reports whether this node takes part in elections, and would keep leadership if it won.
func (a *assembly) canLead() bool {
	engineWorks := a.raft != nil && a.raft.Started() || a.etcd != nil && a.etcd.Healthy() == nil
	return engineWorks && a.disks.trouble() == nil && a.membership.Duplicate() == nil &&
		a.membership.ClockOffset().Abs() <= keyring.Skew
}

// checkReplication returns an error if the leader answers this node's reports, but its Raft messages do not
// arrive. The mesh then commits changes that this node does not see.
func (a *assembly) checkReplication() error {
	sinceAnswer := time.Since(a.membership.LastAnswer())
	if a.raft == nil || sinceAnswer > membership.AnswerWithin {
		return nil
	}

	sinceContact := a.raft.State().LastContact
	if sinceContact < 0 { // never
		sinceContact = a.env.Now().Sub(a.started)
	}
	if sinceContact-sinceAnswer > membership.AnswerWithin {
		return fault.New(fault.Unavailable, "the leader cannot reach this node at %s", a.addresses.Mesh)
	}
	return nil
}

// raftElections is the reachability.Engine for embedded Raft.
type raftElections struct{ raft *raftstore.Store }

func (e raftElections) Voters() (ids []string, err error) {
	servers, err := e.raft.Servers()
	for _, s := range servers {
		if s.Voter {
			ids = append(ids, s.ID)
		}
	}
	return ids, err
}

func (e raftElections) HandOver(ctx context.Context, to *keyring.Node) error {
	return e.raft.TransferLeadershipTo(ctx, to.ID, to.Addresses.Mesh)
}

func (e raftElections) Unreached(id string) bool { return e.raft.Silence(id) > keyring.LiveWithin }
