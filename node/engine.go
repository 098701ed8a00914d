package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/disk"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/floor"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// stateEngine holds this node's copy of the replicated state. Exactly one of raft, etcd and replica is set.
type stateEngine struct {
	*local
	parts
	views  *viewSource
	leader *leaderLink // set by connectCallbacks

	reader  stateReader
	store   controlStore // raft or etcd; nil without the control role
	raft    *raftstore.Store
	etcd    *etcdstore.Store
	replica *replica.Replica

	rewinds *rewinds // nil without etcd
	raftErr error    // set when the Raft task returns
}

// stateReader is the part of the engine that every node uses.
type stateReader interface {
	store.Reader
	Leader() (id, address string)
}

// controlStore is the interface that a control node requires of Raft or etcd.
type controlStore interface {
	store.Store
	store.Records
	Leader() (id, address string)
	AdvanceEpoch(ctx context.Context, epoch uint64) (store.Revision, error)
	// QuorumRound blocks until reads on the leader include everything that was committed before the call.
	QuorumRound(ctx context.Context) error
}

// observedStore wraps a controlStore and calls Env.AfterCommit after each successful commit.
type observedStore struct {
	controlStore
	afterCommit func(context.Context, store.Txn)
}

func (s observedStore) Commit(ctx context.Context, t store.Txn) (store.Revision, error) {
	at, err := s.controlStore.Commit(ctx, t)
	if err == nil {
		s.afterCommit(ctx, t)
	}
	return at, err
}

// openEngine opens Raft or etcd on a control node, and a replica on any other node. It also connects views to
// the engine, from which views reads the state.
func openEngine(
	ctx context.Context, self *local, views *viewSource, network *meshNetwork,
) (e *stateEngine, err error) {
	e = &stateEngine{local: self, views: views}
	switch {
	case !e.config.HasRole(keyring.RoleControl):
		err = e.openReplica()
	case e.config.Store.IsEtcd():
		err = e.openEtcd()
	default:
		err = e.openRaft(network)
	}
	if err != nil {
		return nil, err
	}

	views.input = migrate.Watcher{Reader: e.reader, Member: e.member, Logger: e.quiet}
	if err := e.checkFloor(ctx); err != nil {
		if engine, ok := e.reader.(io.Closer); ok {
			_ = engine.Close() // nothing was written
		}
		return nil, err
	}
	return e, e.checkMigration(ctx)
}

// checkFloor returns an error that aborts startup if the mesh has nodes that are too old for this release.
func (e *stateEngine) checkFloor(ctx context.Context) error {
	dialer, err := e.id.Dialer(peer.DialConfig{NetDial: e.env.NetDial, LookupHost: e.env.LookupHost, Via: e.via,
		Clock: e.env.Now, Logger: e.logger})
	if err != nil {
		return err
	}
	return floor.Check{Identity: e.id, State: e.reader, Dialer: dialer, Logger: e.quiet,
		AllStopped: e.env.AllNodesStopped}.Run(ctx)
}

// openReplica opens the replica through which a node without the control role follows the state.
func (e *stateEngine) openReplica() error {
	r, err := replica.Open(replica.Config{
		Dir: filepath.Join(e.config.DataDir, replicaDir), Seal: e.id.Sealer, MeshID: e.id.MeshID,
		Dial: func(ctx context.Context) (iapmeshv1.MeshServiceClient, string, error) {
			return e.leader.sources.Dial(ctx)
		},
		OnPong: e.views.freshness.Answered,
		Logger: e.quiet, Writing: e.disks.state.Writing, Now: e.env.Now,
	})
	if err != nil {
		return err
	}
	e.reader, e.replica = r, r
	e.addTask(stageBackground, "replica", r.Run)
	e.addTask(stageBackground, "source of the replica", func(ctx context.Context) error {
		return e.leader.sources.Run(ctx, r.Revision)
	})
	return nil
}

func (e *stateEngine) openEtcd() error {
	c, err := e.config.Store.EtcdConfig(e.id.NodeID, e.addresses.Mesh)
	if err != nil {
		return err
	}
	if e.config.Control.ElectionTimeout != 0 {
		e.logger.Warn("control.election_timeout has no effect, because the mesh stores its state in etcd")
	}

	e.rewinds = newRewinds(e.views.Source)
	c.Logger, c.Registerer, c.SeenFile = e.quiet, e.registry, filepath.Join(e.config.DataDir, SeenFile)
	c.Forgotten, c.ForgottenUntil = e.rewinds.begin, e.rewinds.noticeAfterRestart

	s, err := etcdstore.Open(c)
	if err != nil {
		return err
	}
	e.reader, e.store, e.etcd = s, s, s
	// Stop etcd in the last stage, because a leader needs the connection to resign.
	e.addTask(stageFoundation, "etcd", s.Run)
	e.addTask(stageBackground, "old engine", e.retireRaft)
	return nil
}

// retireRaft renames the Raft directory once the mesh is known to be in etcd, so that a stale log is not used
// if the mesh ever moves back to Raft.
func (e *stateEngine) retireRaft(ctx context.Context) error {
	v, err := e.views.Wait(ctx, func(v *state.View) bool { return v.Keyring.Mesh.ID == e.id.MeshID })
	if err != nil {
		return nil // the node is stopping
	}
	old := filepath.Join(e.config.DataDir, RaftDir)
	newDir := fmt.Sprintf("%s.before-epoch-%d", old, v.Revision.Epoch)
	if err := os.Rename(old, newDir); err == nil {
		e.logger.Info("the mesh now stores its state in etcd; the old Raft state was moved aside", "dir", newDir)
	} else if !errors.Is(err, fs.ErrNotExist) {
		e.logger.Error(
			"cannot move the old Raft state aside: move it by hand before you switch from etcd back to Raft", "error",
			err)
	}
	<-ctx.Done()
	return nil
}

// openRaft opens the embedded Raft store. A newly joined control node has no Raft configuration. It starts
// replicating once the leader has added it, and becomes a voter once it has caught up.
func (e *stateEngine) openRaft(network *meshNetwork) error {
	if err := os.Remove(filepath.Join(e.config.DataDir, SeenFile)); err != nil &&
		!errors.Is(err, fs.ErrNotExist) {
		return fault.New(fault.Internal, "forget etcd: %w", err)
	}
	l, err := network.port.Listen(peer.ProtoRaft, peer.ControlNode)
	if err != nil {
		return err
	}

	s, err := raftstore.Open(raftstore.Config{
		Dir: filepath.Join(e.config.DataDir, RaftDir), NodeID: e.id.NodeID, Seal: e.id.Sealer,
		Transport: peer.NewStream(l, network.dialer, peer.ProtoRaft, e.addresses.Mesh),
		Logger:    e.quiet, Registerer: e.registry, Ask: e.askBeforeVote, Known: e.knownServers(),
		DiskStall: disk.HangsAfter, Writing: e.disks.state.Writing, Ending: e.stop.fail,
		Heartbeat: time.Duration(e.config.Control.ElectionTimeout),
	})
	if fault.Is(err, fault.Conflict) {
		return err // another process is using the directory
	}
	if err != nil {
		return fmt.Errorf(
			"%w. If a file is damaged and other control nodes are running, move %s aside and start the node "+
				"again: the leader will send it the state. If there is no other control node, restore a snapshot", err,
			filepath.Join(e.config.DataDir, RaftDir))
	}

	e.reader, e.store, e.raft = s, s, s
	e.addTask(stageBackground, "raft", func(ctx context.Context) error {
		e.raftErr = s.Run(ctx)
		return e.raftErr
	})
	return nil
}

// raftError returns the error that stopped Raft, if any. Call it only after the tasks have stopped.
func (e *stateEngine) raftError() error {
	if e.raftErr == nil {
		return nil
	}
	return fmt.Errorf("raft: %w", e.raftErr)
}

// StartsAnew reports whether the caller should create and run the node again after [Node.Run] returned err.
// This is the case if a control node has moved its unusable state aside, or if a proxy has rejoined as a new
// node.
func StartsAnew(err error) bool {
	if errors.Is(err, errAbandoned) {
		return false
	}
	return errors.Is(err, raftstore.ErrOutdated) || errors.Is(err, raftstore.ErrRewritten) ||
		errors.Is(err, errRejoined)
}

// knownServers returns the control nodes that are saved with the node's identity.
func (e *stateEngine) knownServers() []raftstore.Server {
	var out []raftstore.Server
	for _, c := range e.id.ControlNodes() {
		out = append(out, raftstore.Server{ID: c.NodeID, Addr: c.Address})
	}
	return out
}

// askBeforeVote queries another control node for the information that this node needs before it may vote. Two
// processes must never vote as the same node, so the response is rejected until the leader has heard from
// this process, and while another process is the leader under this node's ID.
func (e *stateEngine) askBeforeVote(
	ctx context.Context, who raftstore.Server, last uint64,
) (raftstore.Answer, error) {
	ctx, cancel := context.WithTimeout(ctx, membership.AnswerWithin)
	defer cancel()
	client, err := e.leader.client.Node(leaderclient.ControlNode{NodeID: who.ID, Address: who.Addr})
	if err != nil {
		return raftstore.Answer{}, err
	}

	resp, err := client.BeforeVote(ctx, &iapmeshv1.BeforeVoteRequest{LogEnd: last})
	if err != nil {
		return raftstore.Answer{}, fault.FromStatus(err)
	}
	if err := e.leader.membership.Duplicate(); err != nil {
		return raftstore.Answer{}, err
	}
	switch own := e.id.NodeID; {
	case resp.GetLeads() && e.leader.membership.LastAnswer().IsZero():
		return raftstore.Answer{}, fault.New(fault.Unavailable, "the leader has not heard from this process yet")
	case resp.GetLeaderId() == own:
		return raftstore.Answer{}, fault.New(fault.Unavailable,
			"node %s still sees node %s as the leader, but this process is not the leader", who.ID, own)
	}

	return raftstore.Answer{
		Reached: resp.GetReached(), Leads: resp.GetLeads(),
		Leader: raftstore.Server{ID: resp.GetLeaderId(), Addr: resp.GetLeaderAddress()},
	}, nil
}

// isStored reports whether a revision that this node has applied would survive a power loss. Raft and etcd
// expose only durable commits, but a replica keeps applying changes in memory while writes to its disk fail.
func (e *stateEngine) isStored(applied store.Revision) bool {
	return e.replica == nil || !e.replica.Stored().Before(applied)
}

// inForce returns the revision that this node acknowledges: the latest revision that is enforced now and
// would still be enforced after a restart.
func (e *stateEngine) inForce() store.Revision {
	enforced := e.views.InForce()
	if e.replica != nil {
		if stored := e.replica.Stored(); stored.Before(enforced) {
			return stored
		}
	}
	return enforced
}

// etcdStatus checks each configured etcd endpoint.
func (e *stateEngine) etcdStatus(ctx context.Context) *iapmeshv1.EngineStatus {
	out := &iapmeshv1.EngineStatus{Name: "etcd"}
	problems := e.etcd.Problems(ctx)
	for _, endpoint := range e.config.Store.Endpoints {
		out.Members++
		if err := problems[endpoint]; err != nil {
			out.Problems = append(out.Problems, endpoint+" is unhealthy: "+err.Error())
		} else {
			out.Answering++
		}
	}
	if err := e.etcd.Uncompacted(); err != nil {
		out.Problems = append(out.Problems, err.Error())
	}
	return out
}

// raftVoters lets the leader promote and demote Raft members.
type raftVoters struct{ *raftstore.Store }

// Servers returns the members of the Raft cluster.
func (m raftVoters) Servers(context.Context) ([]rollout.Voter, error) {
	servers, err := m.Store.Servers()
	if err != nil {
		return nil, err
	}
	out := make([]rollout.Voter, 0, len(servers))
	for _, s := range servers {
		out = append(out, rollout.Voter{ID: s.ID, Address: s.Addr, Voter: s.Voter, Silence: m.Silence(s.ID)})
	}
	return out, nil
}

// checkMigration returns an error that aborts startup if the state is from release 0.1 and cannot be
// migrated. It must run before anything writes to the data directory.
func (e *stateEngine) checkMigration(ctx context.Context) error {
	if e.etcd != nil { // 0.1 could not use etcd
		return nil
	}

	pending, err := migrate.Pending(ctx, e.reader)
	if err != nil && !fault.Is(err, fault.Unavailable) { // a newly joined node has no state yet
		return err
	}

	if pending {
		if _, _, err := e.views.input.Read(ctx); err != nil {
			if engine, ok := e.reader.(io.Closer); ok {
				_ = engine.Close() // nothing was written
			}
			return fmt.Errorf("%w\nNothing was changed. Start all nodes with 0.1, correct this, wait until every "+
				"node has the change, and upgrade again", err)
		}
		e.logger.Info("the state is in the format of iapmesh 0.1; the leader will migrate it")
	}

	if pending && e.raft != nil {
		e.addTask(stageBackground, "migration", e.snapshotAfterMigration)
	}
	return migrate.StatusFile(e.config.DataDir)
}

// snapshotAfterMigration writes a Raft snapshot, which 0.1 cannot read. Otherwise 0.1 would start on the
// migrated state, find no recipient groups, and replace secrets.
func (e *stateEngine) snapshotAfterMigration(ctx context.Context) error {
	_, err := e.views.Wait(ctx, func(*state.View) bool {
		pending, err := migrate.Pending(ctx, e.reader)
		return err == nil && !pending
	})
	if err == nil {
		err = e.raft.WriteSnapshot(ctx)
	}
	if err != nil && ctx.Err() == nil {
		e.logger.Warn("cannot write a Raft snapshot after the migration", "error", err)
	}
	<-ctx.Done()
	return nil
}
