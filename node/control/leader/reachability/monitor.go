package reachability

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// surveyEvery is the interval between surveys while no running control node is blocked and the leader has
	// all keys.
	surveyEvery = 10 * time.Second
	// recheckEvery is the interval between surveys while a running control node is blocked or the leader lacks
	// a key. It is also the timeout for one survey.
	recheckEvery = 5 * time.Second
	// confirmations is how many consecutive surveys must find a successor, so that a brief fault does not cause
	// an election.
	confirmations = 3
	// runningWithin is how recent a control node's last report must be for the node to count as running.
	runningWithin = 3 * time.Second

	// Leadership handovers are rate limited, in case they fail or the probing nodes report false results.
	handoverBurst = 3
	handoverEvery = 5 * time.Minute
)

// Engine is the leader election backend, either Raft or etcd.
type Engine interface {
	// Voters returns the IDs of the voting control nodes. With etcd, there are none.
	Voters() ([]string, error)
	// HandOver gives up leadership, transferring it to the given node if the engine can choose the successor.
	HandOver(ctx context.Context, to *keyring.Node) error
	// Unreached reports whether the engine itself cannot reach a node, in which case the status already
	// includes a warning.
	Unreached(id string) bool
}

// Config configures a Monitor. All fields are required.
type Config struct {
	NodeID  string
	Engine  Engine
	Keyring func() *keyring.Snapshot // returns nil until the node has a view
	Term    func() uint64            // returns the term in which this node leads, or 0
	// Ask asks a witness to probe the control nodes. It returns gRPC status errors unchanged.
	Ask func(context.Context, *keyring.Node) (*iapmeshv1.ProbeControlNodesResponse, error)
	// LastReport returns a node's last report to this node, and the report's age. If there is no report, the
	// age is very large.
	LastReport func(id string) (*iapmeshv1.NodeReport, time.Duration)
	Logger     *slog.Logger
}

// Monitor runs on the leader and checks which control nodes the other nodes can connect to. It hands over
// leadership to a node that is more reachable, or that has group keys that this node lacks.
type Monitor struct {
	cfg       Config
	handovers *rate.Limiter
	findings  atomic.Pointer[[]finding]
}

// finding is a control node that is running, but that some witnesses cannot connect to.
type finding struct {
	node      *keyring.Node
	witnesses []string // names of the blocked witnesses
}

// term is a Monitor's state for one leadership term.
type term struct {
	number     uint64
	began      time.Time
	nextSurvey time.Time
	streak     int             // consecutive surveys that have found a successor
	suspects   map[string]bool // running control nodes that were blocked in the last survey
}

// NewMonitor returns a Monitor. Call Run to start it.
func NewMonitor(cfg Config) *Monitor {
	return &Monitor{cfg: cfg, handovers: rate.NewLimiter(rate.Every(handoverEvery), handoverBurst)}
}

// Run surveys the mesh whenever this node is the leader, until ctx is canceled.
func (m *Monitor) Run(ctx context.Context) error {
	var t term
	for range wait.Ticks(ctx, time.Second/2) {
		if number := m.cfg.Term(); number != t.number {
			t = term{number: number, began: time.Now()}
			m.findings.Store(nil)
		}

		if k := m.cfg.Keyring(); k != nil && t.number != 0 && !time.Now().Before(t.nextSurvey) {
			m.check(ctx, k, &t)
		}
	}
	return nil
}

// check runs one survey and acts on it.
func (m *Monitor) check(ctx context.Context, k *keyring.Snapshot, t *term) {
	began := time.Now()
	s := m.survey(ctx, k, t)
	m.noteFindings(k, s, t)

	lacksKeys := lacksGroupKeys(k, m.cfg.NodeID)
	t.nextSurvey = began.Add(surveyEvery)
	if len(t.suspects) > 0 || lacksKeys {
		t.nextSurvey = began.Add(recheckEvery)
	}

	voters, err := m.cfg.Engine.Voters()
	successor := s.successor(m.cfg.NodeID, voters)
	unreachable := successor != nil
	if !unreachable && lacksKeys {
		successor = s.keyHolder(m.cfg.NodeID, voters)
	}
	if err != nil || successor == nil || m.cfg.Term() != t.number {
		t.streak = 0
		return
	}

	t.streak++
	if t.streak < confirmations || !m.handovers.Allow() {
		return
	}
	t.streak = 0

	if unreachable {
		m.cfg.Logger.Warn("giving up leadership: other nodes cannot connect to this node's mesh port",
			"witnesses", s.blockedFrom(m.cfg.NodeID), "peer", successor.ID)
	} else {
		// This is normal if the leader restarts soon after this node has joined.
		m.cfg.Logger.Info("giving up leadership: this node was elected before it received all group keys",
			"peer", successor.ID)
	}

	ctx, cancel := context.WithTimeout(ctx, recheckEvery)
	defer cancel()
	if err := m.cfg.Engine.HandOver(ctx, successor); err != nil {
		m.cfg.Logger.Warn("could not hand over leadership", "peer", successor.ID, "error", err)
	}
}

// survey asks all witnesses to probe the control nodes. A witness that does not respond may be down, and is
// ignored.
func (m *Monitor) survey(ctx context.Context, k *keyring.Snapshot, t *term) survey {
	if len(k.ControlNodes()) < 2 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, recheckEvery)
	defer cancel()

	witnesses := chooseWitnesses(k)
	errs := make([]error, len(witnesses))
	var calls sync.WaitGroup
	for i, w := range witnesses {
		calls.Go(func() {
			resp, err := m.cfg.Ask(ctx, w.Node)
			w.reached, w.blocked, w.canLead, errs[i] = resp.GetReached(), resp.GetBlocked(), resp.GetCanLead(), err
		})
	}
	calls.Wait()

	var s survey
	for i, w := range witnesses {
		if errs[i] == nil {
			s = append(s, w)
		}
	}

	if time.Since(t.began) > keyring.LiveWithin {
		m.countSilence(s)
	}
	return s
}

// countSilence resolves inconclusive probes of the leader. Control nodes report every second, even to a busy
// leader, so a running node that stays silent must be blocked. This also covers a port forwarder that accepts
// connections in front of a blocked port.
func (m *Monitor) countSilence(s survey) {
	for _, w := range s {
		_, age := m.cfg.LastReport(w.ID)
		if w.HasRole(keyring.RoleControl) && age > keyring.LiveWithin && !w.reaches(m.cfg.NodeID) {
			w.blocked = append(w.blocked, m.cfg.NodeID)
		}
	}
}

// noteFindings records the control nodes that were running and blocked in two consecutive surveys. A single
// survey cannot distinguish such a node from one that has just stopped.
func (m *Monitor) noteFindings(k *keyring.Snapshot, s survey, t *term) {
	var findings []finding
	suspects := map[string]bool{}
	for _, n := range k.ControlNodes() {
		_, age := m.cfg.LastReport(n.ID)
		witnesses := s.blockedFrom(n.ID)
		if len(witnesses) == 0 || n.ID != m.cfg.NodeID && age > runningWithin {
			continue
		}

		suspects[n.ID] = true
		if t.suspects[n.ID] {
			slices.Sort(witnesses)
			findings = append(findings, finding{n, witnesses})
		}
	}

	t.suspects = suspects
	m.findings.Store(&findings)
}

// Warnings returns a warning for each running control node that other nodes cannot connect to.
func (m *Monitor) Warnings() (warnings []*iapmeshv1.Warning) {
	findings := m.findings.Load()
	if findings == nil {
		return nil
	}

	for _, f := range *findings {
		if m.cfg.Engine.Unreached(f.node.ID) {
			continue
		}
		warnings = append(warnings, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED, Subject: f.node.ID,
			Text: fmt.Sprintf("control node %s is running, but %s cannot connect to it at %s",
				f.node.Name, health.Some(f.witnesses), f.node.Addresses.Mesh),
		})
	}
	return warnings
}
