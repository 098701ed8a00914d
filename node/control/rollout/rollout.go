// Package rollout tracks which revision each node serves, based on the reports that nodes send to the leader.
// It determines whether a change is in force, which nodes are behind, and what a rotation is still waiting
// for. It also collects the warnings that administrators see. This state is kept in the leader's
// memory, and a new leader rebuilds it from reports within a second. Only a removed node's confirmation that
// it has stopped is committed, because the node cannot repeat it after it exits.
package rollout

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/expiry"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Config configures a Tracker.
type Config struct {
	// Started is the start time that this process reports. If zero, any process may report for this node.
	Started    time.Time
	Tick       time.Duration         // how often a watched rollout is rechecked without a report
	Registerer prometheus.Registerer // nil disables metrics
	Voters     Voters                // nil if the engine has no voters; Engine then reports its health
	Engine     func(context.Context) *iapmeshv1.EngineStatus
}

// Tracker tracks rollouts and warnings using the reports that nodes send to the leader.
type Tracker struct {
	*txn.Writer
	Reports   *Reports
	Processes Processes     // the process that reports for each node
	Voters    Voters        // nil if the engine has no voters
	Tick      time.Duration // the leader's polling interval
	// Leaving returns, by node ID, a description of when each silent node will be removed by its key's
	// leave_after, or why it will not be. It may be nil.
	Leaving func(*state.View) map[string]string
	// FollowerStatus handles status requests while this node is not the leader. If nil, they are refused.
	FollowerStatus func(
		context.Context, *iapmeshv1.GetStatusRequest, *txn.NotLeaderError,
	) (*iapmeshv1.Status, error)

	engine   func(context.Context) *iapmeshv1.EngineStatus
	started  time.Time
	sources  []WarningSource
	rules    ruleReview
	expiry   expiry.Resources
	routes   routeReview
	departed atomic.Pointer[departedCache]

	outsiders outsiders

	forcing sync.Mutex
	// forced maps each forced rotation to a deadline. Until then, the rotation does not wait for any node. It
	// is guarded by the forcing mutex.
	forced map[string]time.Time
}

// New returns a Tracker, and sets w.OtherClocks to the clocks that the other control nodes report.
func New(w *txn.Writer, cfg Config) *Tracker {
	t := &Tracker{
		Writer: w, Reports: NewReports(w.Now), started: cfg.Started, Tick: cfg.Tick, forced: map[string]time.Time{},
		Voters: cfg.Voters, engine: cfg.Engine,
		Processes: Processes{silence: holderSilence, now: w.Now, refreshed: rate.Sometimes{Interval: cfg.Tick}},
		outsiders: outsiders{stops: map[string]stopStatus{}, unknown: map[string]unknownNode{}},
	}
	w.OtherClocks = t.otherClocks
	t.register(cfg.Registerer)
	return t
}

// RecordInForce writes an audit record for each change that has come into force on every node that may serve.
func (t *Tracker) RecordInForce(ctx context.Context, v *state.View) error {
	if err := t.CatchUp(ctx); err != nil { // also loads the state that this leader inherited
		return err
	}
	if t.Changes.Settled() {
		return nil
	}

	everywhere := v.Revision
	nodes := 0
	for _, n := range v.Keyring.Nodes {
		if !n.Trusted() || v.Keyring.Absent(n) || t.scaledIn(v, n) {
			continue
		}
		nodes++
		report, _ := t.Reports.Get(n.ID)
		if served := state.RevisionOf(report.GetRevision()); served.Before(everywhere) {
			everywhere = served
		}
	}

	for _, ch := range t.Changes.Settle(everywhere) {
		elapsed := t.Now().Sub(ch.Time)
		record := audit.Record{Kind: ch.Kind, Actor: audit.Actor{Subject: "leader"}, Detail: map[string]string{
			"of": ch.Action, "revision": ch.Revision.String(), "nodes": strconv.Itoa(nodes),
			"after": elapsed.Round(time.Millisecond).String(),
		}}
		if _, err := t.ActConcurrently(ctx, "record that a change is in force", func(tx *txn.Tx) error {
			tx.RecordWith(action.InForce, record)
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}

// Force lets a rotation proceed without waiting for any node. The effect lasts for keyring.FollowWithin,
// which is how long the rotation would wait for a stuck node.
func (t *Tracker) Force(ctx context.Context, by, rotation string) {
	if _, err := t.ActConcurrently(ctx, "force a rotation", func(tx *txn.Tx) error {
		tx.Record(action.ForceRotation, by, map[string]string{"rotation": rotation})
		return nil
	}); err != nil {
		t.Logger.Warn("cannot record the forced rotation, so it was not forced", "rotation", rotation, "error", err)
		return
	}
	t.forcing.Lock()
	defer t.forcing.Unlock()
	t.forced[rotation] = t.Now().Add(keyring.FollowWithin)
}

// Rotations that can be passed to Force.
const (
	CA          = "ca"
	GossipKey   = "gossip"
	SigningKeys = "signing-key"
)

// Facts returns each node's acknowledged revision, for the named rotation. The times keep their monotonic
// clock reading, so that a clock jump does not make nodes appear silent.
func (t *Tracker) Facts(v *state.View, rotation string) keyring.PromoteFacts {
	_, since := t.Leading()
	t.forcing.Lock()
	forced := t.Now().Before(t.forced[rotation])
	t.forcing.Unlock()

	facts := keyring.PromoteFacts{Now: t.Now(), ListeningSince: since,
		JWKSMaxAge: jwksMaxAge(v), Force: forced}
	for _, n := range v.Keyring.Nodes {
		if !n.Trusted() || v.Keyring.Absent(n) {
			continue
		}

		report, _ := t.Reports.Get(n.ID)
		served := state.RevisionOf(report.GetRevision())
		ack := keyring.Ack{Node: n.ID, Revision: served, ReportedAt: report.At}
		if _, since := t.Behind(v, served); !since.IsZero() {
			ack.BehindSince = since
			// Count the node as behind only since it reconnected, because it could not catch up while it was
			// disconnected.
			if since.Before(report.Since) {
				ack.BehindSince = report.Since
			}
		}
		facts.Acks = append(facts.Acks, ack)
	}

	return facts
}

func jwksMaxAge(v *state.View) time.Duration {
	if v.Config.Settings == nil {
		return keyring.JWKSMaxAge
	}
	return time.Duration(v.Config.Settings.JWKSMaxAge)
}

// Stuck lists the nodes that are reporting but not applying changes. Rotations do not wait for them.
func (t *Tracker) Stuck(v *state.View) (ids []string, since []time.Time) {
	facts := t.Facts(v, "")
	for _, a := range facts.Acks {
		if a.Live(facts) && a.Stuck(facts) {
			ids, since = append(ids, a.Node), append(since, a.BehindSince)
		}
	}
	return ids, since
}

// register registers the metrics. They are zero on any node but the leader.
func (t *Tracker) register(r prometheus.Registerer) {
	if r != nil {
		r.MustRegister(newWarningMetric(t))
	}
	auto := promauto.With(r)
	auto.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_oldest_pending_change_seconds",
		Help: "Age of the oldest change that is not in force on every node yet, on the leader.",
	}, func() float64 { return t.OldestPending().Seconds() })
	auto.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_nodes_stuck",
		Help: "Nodes that are reporting but have applied no change for 2 minutes, so rotations no longer wait " +
			"for them. Exported by the leader.",
	}, func() float64 { return float64(t.countStuck()) })
	auto.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_nodes_running_twice",
		Help: "Nodes for which a duplicate process was recently refused. Exported by the leader.",
	}, func() float64 { return float64(len(t.Processes.copied())) })
}

func (t *Tracker) countStuck() int {
	v := t.Source.Load()
	if term, _ := t.Leading(); term == 0 || v == nil {
		return 0
	}
	ids, _ := t.Stuck(v)
	return len(ids)
}
