package node

import (
	"context"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/auditaccess"
	"github.com/iapmesh/iapmesh/node/catchup"
	"github.com/iapmesh/iapmesh/node/connections"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/acme"
	"github.com/iapmesh/iapmesh/node/control/grants"
	"github.com/iapmesh/iapmesh/node/control/grants/webhook"
	"github.com/iapmesh/iapmesh/node/control/leader/activity"
	"github.com/iapmesh/iapmesh/node/control/leader/devicecrl"
	"github.com/iapmesh/iapmesh/node/control/leader/leaderlog"
	"github.com/iapmesh/iapmesh/node/control/leader/reachability"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/doctor"
	"github.com/iapmesh/iapmesh/node/lostcommits"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// controlDeps are the dependencies of the control role. All are required.
type controlDeps struct {
	*local
	views       *viewSource
	network     *meshNetwork
	engine      *stateEngine
	leader      *leaderLink
	auditLog    *auditLog
	auditAccess *auditaccess.Guard
	devices     *devicecrl.Samples
}

// controlRole streams the replicated state to other nodes, accepts joins and serves the console. While the
// node is the leader, it also commits all changes. Most of its tasks are idle on the other control nodes.
type controlRole struct {
	controlDeps
	parts
	controller          *control.Controller
	signIns             *signins.SignIns
	requests            *grants.Service
	webhooks            *webhook.Sender
	meshServer          *control.MeshServer
	catchUp             *catchup.Copy
	doctor              *doctor.Mesh
	connections         *connections.Mesh
	consoleCertificates *proxy.Certificates // nil without listen.console
}

func newControlRole(ctx context.Context, deps controlDeps) (*controlRole, error) {
	c := &controlRole{controlDeps: deps}
	refresher := login.NewRefresher(c.member, c.logger, c.env.Now)
	c.controller = c.newController(refresher)
	providerEvents := c.addSignIns(refresher)

	if err := c.addLeaderTasks(); err != nil {
		return nil, err
	}
	c.addLostCommitRecovery()
	c.addLeaderLog()
	if err := c.openCatchUp(ctx); err != nil {
		return nil, err
	}

	return c, c.addServices(providerEvents)
}

func (c *controlRole) newController(refresher *login.Refresher) *control.Controller {
	config := control.Config{
		Config: txn.Config{NodeID: c.id.NodeID, Store: c.migratingStore(), Source: c.views.Source,
			AuditLog: c.auditLog, Logger: c.logger, Now: c.env.Now, Clock: c.clock, Leader: c.engine.store.Leader},
		Started: c.started, Secrets: c.member, Epochs: c.engine.store, Session: c.parseSession,
		Registerer: c.registry, PromoteAfter: time.Duration(c.config.Control.PromoteAfter),
		Address: c.addresses.Mesh, CheckService: service.Check, CheckCopies: c.checkCopies,
		CheckProvider: func(ctx context.Context, p *resource.IdentityProvider, hosts []string) []string {
			return refresher.Check(ctx, c.views.Load(), p, hosts)
		},
	}
	if c.engine.raft != nil {
		config.Voters = raftVoters{c.engine.raft}
	} else {
		config.Engine, config.EtcdHealth = c.engine.etcdStatus, c.engine.etcd.Healthy
	}
	return control.New(config)
}

// migratingStore wraps the engine so that a new leader first migrates the state of older releases.
func (c *controlRole) migratingStore() store.Store {
	engine := c.engine.store
	if c.env.AfterCommit != nil {
		engine = observedStore{engine, c.env.AfterCommit}
	}

	return migrate.Store{Store: engine, Member: c.member, Now: c.env.Now,
		Migrated: func(ctx context.Context, at store.Revision, notes []string) error {
			for _, note := range notes {
				c.logger.Warn("the migration has changed the configuration", "change", note)
			}
			c.controller.Note(ctx, action.MigrateState, "leader",
				map[string]string{"from": "0.1", "revision": at.String()})
			_, err := c.views.WaitRevision(ctx, at)
			return err
		},
		Enabled: func(ctx context.Context, at store.Revision, features []string) error {
			c.controller.Note(ctx, action.EnableFeature, "leader",
				map[string]string{"feature": strings.Join(features, ","), "revision": at.String()})
			_, err := c.views.WaitRevision(ctx, at)
			return err
		}}
}

// addSignIns creates the store of users' sign-ins. It returns the handler for events from identity providers,
// such as back-channel logouts.
func (c *controlRole) addSignIns(refresher *login.Refresher) *http.ServeMux {
	c.signIns = signins.New(signins.Config{
		Records: c.engine.store, Leading: c.controller.Leading, Views: c.views.Source, Secrets: c.member,
		Provider: refresher, HandOver: c.leader.calls().KeepSignIn, Revoke: c.controller.Provision.Revoke,
		Record: c.auditLog.recordGroups, AdvanceRevision: c.recordProviderReport, CommitCutoff: c.commitCutoff,
		Logger: c.logger, Registerer: c.registry, Now: c.env.Now, Clock: c.clock,
	})
	c.controller.KnownUsers = c.signIns.KnownUsers
	c.controller.Provision.RelatedUsers = c.signIns.RelatedUsers
	c.controller.Provision.UserOfSession = c.signIns.UserOfSession
	c.controller.Provision.SignedInOn = c.signIns.SignedInOn
	c.addTask(stageBackground, "kept sign-ins", c.signIns.Run)

	handler := http.NewServeMux()
	reports := login.NewReports(login.ReportsConfig{Refresher: refresher, Views: c.views.Source,
		SignIns: c.signIns, Leading: c.leads,
		Logger: c.logger, Registerer: c.registry, Now: c.env.Now})
	reports.Handle(handler)
	c.addTask(stageBackground, "reports of identity providers", reports.Run)
	return handler
}

// addLeaderTasks adds the tasks that only do work on the leader, and their warning sources.
func (c *controlRole) addLeaderTasks() error {
	client, err := fetch.NewClient("", 0)
	if err != nil {
		return err
	}

	writer := c.controller.Writer
	reachable, lead := c.monitorReachability()
	certificates := acme.New(acme.Config{Leading: c.controller.Leading, Views: c.views.Source, Opener: c.member,
		Writer: c.controller.Secrets, DNS: c.config.Control.DNSChallenge, Logger: c.logger,
		Record: func(context.Context, string) {}}) // the commit that stores a certificate is already audited
	c.requests = grants.New(grants.Config{Writer: writer, Caller: callerNode, Latest: c.signIns.Latest,
		Identify: session.NewVerifier(session.Config{Now: c.env.Now, CacheSize: 64, PartialGroups: true}).Identify})
	c.webhooks = webhook.New(webhook.Config{Writer: writer, Secrets: c.member, Client: client})
	providers := &idpclient.Watch{Views: c.views.Source, Every: c.env.ProbeEvery,
		Leading: func() bool { return c.leads() && !c.env.PassiveProbes }}
	crls := devicecrl.New(devicecrl.Config{Writer: writer, Client: client, Samples: c.devices})
	c.controller.ACME = certificates
	c.controller.DeviceCertificate = func(der []byte) { c.devices.Add(c.views.Load(), der, c.env.Now()) }

	c.addTask(stageBackground, "leader", lead)
	c.addTask(stageBackground, "reachability of control nodes", reachable.Run)
	c.addTask(stageBackground, "certificates by ACME", certificates.Run)
	c.addTask(stageBackground, "access requests", c.requests.Run)
	c.addTask(stageBackground, "webhooks", c.webhooks.Run)
	c.addTask(stageBackground, "probes of identity providers", providers.Run)
	c.addTask(stageBackground, "revocation lists of devices", crls.Run)

	c.controller.AddWarningSources(
		rollout.WithoutView(providers.Warnings), rollout.WithoutView(c.signIns.Warnings),
		rollout.WithoutView(certificates.Warnings), rollout.WithoutView(reachable.Warnings),
		rollout.WithView(grants.Warnings), c.requests.OperationWarnings, rollout.WithView(c.webhooks.Warnings),
		rollout.WithView(c.controller.Restores.RefusalWarnings), rollout.WithView(crls.Warnings),
		activity.Profiles{Writer: writer}.Warnings)
	return c.registry.Register(activity.NewSnapshotMetric(writer))
}

// addLostCommitRecovery adds the task that reapplies revocations that Raft or etcd has lost.
func (c *controlRole) addLostCommitRecovery() {
	r := &lostcommits.Restorer{Config: lostcommits.Config{
		Identity: c.id, Dialer: c.network.dialer, Leader: c.leader.client, Source: c.views.Source,
		Store: c.engine.store, Control: c.controller, Aggregators: c.network.nearAggregators,
		Writer: c.views.controlWriter, NodeKey: c.views.nodeKeyOf,
		EngineDir: filepath.Join(c.config.DataDir, RaftDir), Logger: c.quiet, Now: c.env.Now,
	}}
	if c.engine.raft != nil {
		r.Overwritten = c.engine.raft.Overwritten
	} else {
		r.EtcdLacks, r.Lost, r.Recovered = c.engine.etcd.Lacks, c.engine.rewinds.lost, c.engine.rewinds.recovered
		r.LostUntil = c.engine.rewinds.lostUntil
	}
	c.addTask(stageBackground, "lost commits", r.Run)
}

// addLeaderLog adds the task that logs elections and the loss of quorum.
func (c *controlRole) addLeaderLog() {
	watcher := leaderlog.Watcher{
		Leader: func() (id string, err error) {
			if c.engine.etcd != nil {
				err = c.engine.etcd.Healthy()
			}
			id, _ = c.engine.store.Leader()
			return id, err
		},
		Node: func(id string) *keyring.Node {
			if v := c.views.Load(); v != nil {
				return v.Keyring.Nodes[id]
			}
			return nil
		},
		WarnAfter: keyring.LiveWithin + c.env.Patience, Logger: c.logger,
	}
	c.addTask(stageBackground, "log of elections", watcher.Run)
}

// leads reports whether this node is the leader.
func (c *controlRole) leads() bool {
	term, _ := c.controller.Leading()
	return term != 0
}

// recordProviderReport commits an audit record for an identity provider's report about a user who has no
// known session.
func (c *controlRole) recordProviderReport(ctx context.Context, by string) error {
	_, err := c.controller.Writer.ActConcurrently(ctx, "end late sign-ins", func(t *txn.Tx) error {
		t.Certain = true
		t.Record(action.EndLateSignIns, by, nil)
		return nil
	})
	return err
}

// commitCutoff commits a cutoff, which tells all nodes that a sign-in has ended or changed.
func (c *controlRole) commitCutoff(ctx context.Context, cutoff offline.Cutoff) error {
	_, err := c.controller.ActConcurrently(ctx, "record the end or change of a sign-in", func(t *txn.Tx) error {
		t.Upkeep(action.OfSignIns)
		// Guard against concurrent changes to the shard.
		if _, err := t.Get(state.PrefixSignInCutoff + cutoff.Shard()); err != nil {
			return err
		}

		t.Put(state.PutSignInCutoffs(cutoff.AddTo(t.View.SignInCutoffs(cutoff.Shard()), c.clock.Confirmed())))
		return nil
	})
	return err
}

// parseSession verifies the token of a session whose user is signing out.
func (c *controlRole) parseSession(v *state.View, token string) (id, subject string, err error) {
	s, err := session.Signed(v, token, c.env.Now())
	if err != nil {
		return "", "", err
	}
	return s.ID, s.Identity.Subject, nil
}

// checkCopies verifies that an aggregator can leave without losing audit records.
func (c *controlRole) checkCopies(ctx context.Context, d provision.Departure) error {
	running := map[string]grpc.ClientConnInterface{}
	for _, id := range d.Running {
		conn, done, err := aggregatorClient(c.views, c.network.dialer, id,
			func(conn grpc.ClientConnInterface) grpc.ClientConnInterface { return conn })
		if err != nil {
			return err
		}
		defer done()
		running[id] = conn
	}
	departure := collect.Departure{Leaving: d.Leaving, Running: running, Nodes: d.Nodes, Accepted: d.Accepted}
	return departure.Check(ctx)
}

// monitorReachability returns a monitor and a function that runs the controller under that monitor. The
// monitor makes this node give up leadership if other nodes cannot connect to it or if it lacks group keys.
func (c *controlRole) monitorReachability() (*reachability.Monitor, func(context.Context) error) {
	cfg := reachability.Config{
		NodeID: c.id.NodeID, Keyring: c.views.Snapshot, Ask: c.askWitness, Logger: c.logger,
		Term: func() uint64 {
			term, _ := c.controller.Leading()
			return uint64(term)
		},
		LastReport: func(id string) (*iapmeshv1.NodeReport, time.Duration) {
			report, _ := c.controller.Reports.Get(id)
			return report.NodeReport, c.env.Now().Sub(report.At)
		},
	}

	if c.engine.raft != nil {
		cfg.Engine = raftElections{c.engine.raft}
		return reachability.NewMonitor(cfg), c.controller.Run
	}

	campaign := &reachability.Campaign{Lead: c.controller.Run, Leader: c.engine.store.Leader}
	cfg.Engine = campaign
	return reachability.NewMonitor(cfg), campaign.Run
}

// askWitness asks node n which control nodes it can reach.
func (c *controlRole) askWitness(
	ctx context.Context, n *keyring.Node,
) (*iapmeshv1.ProbeControlNodesResponse, error) {
	if n.ID == c.id.NodeID { // a firewall may also block the node from dialing itself
		return c.network.newProber(c.canLead).Probe(ctx), nil
	}

	conn, err := c.network.dialNode(n)
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	client := iapmeshv1.NewReachabilityServiceClient(conn)
	return client.ProbeControlNodes(ctx, &iapmeshv1.ProbeControlNodesRequest{})
}

// canLead reports whether this node takes part in elections, and would keep leadership if it won.
func (c *controlRole) canLead() bool {
	engineWorks := c.engine.raft != nil && c.engine.raft.Started() ||
		c.engine.etcd != nil && c.engine.etcd.Healthy() == nil
	return engineWorks && c.disks.trouble() == nil && c.leader.membership.Duplicate() == nil &&
		c.leader.membership.ClockOffset().Abs() <= keyring.Skew
}

// stepDownWithin is the timeout for one attempt to transfer leadership. A transfer takes only one round trip
// unless Raft is blocked on the disk, in which case Raft stops the node.
const stepDownWithin = 2 * time.Second

// stepDown transfers leadership away from this node. It is called while the node's disk is hung.
func (c *controlRole) stepDown(ctx context.Context) {
	if !c.leads() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, stepDownWithin)
	defer cancel()
	if err := c.controller.StepDown(ctx); err != nil {
		c.quiet.Warn("the leader's disk has stalled, and no other node has taken over leadership", "error", err)
	}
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
