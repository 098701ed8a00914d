package reachability_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/reachability"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// scenario is a mesh with a fault. Each node is one character: control nodes are letters, and proxies are
// digits. Node a leads at first.
type scenario struct {
	nodes     string
	nonVoters string
	blocked   string        // blocked links, such as "1>a" for 1 to a; * stands for any other node
	lasts     time.Duration // how long the links stay blocked; 0 means forever
	busy      string        // nodes that accept TCP connections, but never complete a probe's handshake in time
	unfit     string        // nodes that cannot become the leader
	keyless   string        // nodes that lack the key of a recipient group

	raft, etcd string // the expected sequence of leaders with each storage engine
	warned     string // the nodes that the last leader is expected to warn about
}

const faultBegins = 22 * time.Second // just after a round of probes

// simulation runs the real monitors, probers and campaigns on a simulated network.
type simulation struct {
	scenario
	drop     bool // packets are dropped, not rejected
	began    time.Time
	snapshot *keyring.Snapshot
	monitors map[string]*reachability.Monitor

	mu      sync.Mutex
	leader  string
	leaders string
}

func simulate(t *testing.T, sc scenario, etcd, drop bool) *simulation {
	nodes, group := map[string]*keyring.Node{}, &keyring.RecipientGroup{Name: keyring.GroupGossip}
	for id := range strings.SplitSeq(sc.nodes, "") {
		role := keyring.RoleControl
		if id < "a" {
			role = keyring.RoleProxy
		}
		nodes[id] = &keyring.Node{ID: id, Name: id, Region: id, Roles: []keyring.Role{role},
			State: keyring.NodeActive, Addresses: keyring.Addresses{Mesh: id}}
		if !strings.Contains(sc.keyless, id) {
			group.Wraps = append(group.Wraps, keyring.Wrap{Node: id})
		}
	}

	contents := keyring.Contents{Nodes: nodes, Groups: map[string]*keyring.RecipientGroup{group.Name: group}}
	s := &simulation{scenario: sc, drop: drop, began: time.Now(), monitors: map[string]*reachability.Monitor{},
		snapshot: keyring.NewSnapshot(revision.Revision{}, contents)}
	if !etcd {
		s.replace("", "a")
	}

	for _, n := range s.snapshot.ControlNodes() {
		var engine reachability.Engine = s
		if etcd {
			campaign := &reachability.Campaign{Leader: s.state,
				Lead: func(ctx context.Context) error { return s.campaign(ctx, n.ID) }}
			go campaign.Run(t.Context())
			engine = campaign
		}

		s.monitors[n.ID] = s.monitor(n.ID, engine)
		go s.monitors[n.ID].Run(t.Context())
	}
	return s
}

func (s *simulation) monitor(id string, engine reachability.Engine) *reachability.Monitor {
	return reachability.NewMonitor(reachability.Config{
		NodeID: id, Engine: engine, Keyring: s.keyring, Logger: slog.New(slog.DiscardHandler),
		Term: func() uint64 {
			if leader, leaders := s.state(); leader == id {
				return uint64(len(leaders))
			}
			return 0
		},
		Ask: func(ctx context.Context, n *keyring.Node) (*iapmeshv1.ProbeControlNodesResponse, error) {
			if err := s.connect(ctx, id, n.ID); err != nil {
				return nil, err
			}
			return s.prober(n.ID, id).ProbeControlNodes(ctx, nil)
		},
		LastReport: func(from string) (*iapmeshv1.NodeReport, time.Duration) {
			if s.isBlocked(from, id) {
				return nil, time.Since(s.began) - faultBegins
			}
			return nil, 0
		},
	})
}

func (s *simulation) prober(id, caller string) *reachability.Prober {
	return &reachability.Prober{
		NodeID: id, Keyring: s.keyring,
		Caller:  func(context.Context) (string, error) { return caller, nil },
		CanLead: func() bool { return !strings.Contains(s.unfit, id) },
		Handshake: func(ctx context.Context, n *keyring.Node) error {
			if strings.Contains(s.busy, n.ID) {
				return wait.Sleep(ctx, time.Hour)
			}
			return s.connect(ctx, id, n.ID)
		},
		Dial: func(ctx context.Context, _, to string) (net.Conn, error) {
			conn, _ := net.Pipe()
			return conn, s.connect(ctx, id, to)
		},
	}
}

func (s *simulation) keyring() *keyring.Snapshot { return s.snapshot }

func (s *simulation) isBlocked(from, to string) bool {
	age := time.Since(s.began) - faultBegins
	if from == to || age < 0 || s.lasts > 0 && age > s.lasts {
		return false
	}
	return slices.ContainsFunc(strings.Fields(s.blocked), func(link string) bool {
		return link == from+">"+to || link == "*>"+to || link == from+">*"
	})
}

func (s *simulation) connect(ctx context.Context, from, to string) error {
	switch {
	case !s.isBlocked(from, to):
		return nil
	case s.drop:
		return wait.Sleep(ctx, time.Hour)
	}
	return errors.New("connection refused")
}

func (s *simulation) state() (leader, leaders string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.leader, s.leaders
}

func (s *simulation) replace(old, next string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leader != old {
		return false
	}
	s.leader, s.leaders = next, s.leaders+next
	return true
}

// campaign simulates an etcd leader election. The alphabetically first node wins, which is the worst case
// for these tests.
func (s *simulation) campaign(ctx context.Context, id string) error {
	defer s.replace(id, "")
	for {
		turn := time.Now().Truncate(time.Second).Add(time.Second + time.Duration(id[0]-'a')*time.Nanosecond)
		if err := wait.Sleep(ctx, time.Until(turn.Add(-time.Millisecond))); err != nil {
			return err
		}
		s.replace("", id)
		wait.Sleep(ctx, time.Millisecond)
	}
}

func (s *simulation) Voters() (ids []string, _ error) {
	for _, n := range s.snapshot.ControlNodes() {
		if !strings.Contains(s.nonVoters, n.ID) {
			ids = append(ids, n.ID)
		}
	}
	return ids, nil
}

func (s *simulation) HandOver(_ context.Context, to *keyring.Node) error {
	leader, _ := s.state()
	s.replace(leader, to.ID)
	return nil
}

func (*simulation) Unreached(string) bool { return false }

func TestLeadershipMovesOnlyToABetterCandidate(t *testing.T) {
	t.Parallel()
	for name, sc := range map[string]scenario{
		"no fault":                  {nodes: "abc12", raft: "a", etcd: "a"},
		"blocked leader":            {nodes: "abc12", blocked: "*>a", raft: "ab", etcd: "ab", warned: "a"},
		"no proxies":                {nodes: "abc", blocked: "*>a", raft: "ab", etcd: "ab", warned: "a"},
		"open to its own region":    {nodes: "abc12", blocked: "c>a 2>a", raft: "ab", etcd: "ab", warned: "a"},
		"open to control nodes":     {nodes: "abc12", blocked: "1>a 2>a", raft: "ab", etcd: "ab", warned: "a"},
		"closed to the only proxy":  {nodes: "abc1", blocked: "1>a", raft: "ab", etcd: "ab", warned: "a"},
		"closed to one of two":      {nodes: "abc12", blocked: "1>a", raft: "a", etcd: "a", warned: "a"},
		"isolated proxy":            {nodes: "abc1", blocked: "1>* *>1", raft: "a", etcd: "a"},
		"proxy that cannot dial":    {nodes: "abc1", blocked: "1>*", raft: "a", etcd: "a", warned: "abc"},
		"each misses other proxies": {nodes: "abc123456", blocked: "1>a 2>a 3>b 4>b 5>c 6>c", raft: "a", etcd: "a", warned: "abc"},
		"blocked follower":          {nodes: "abc1", blocked: "*>b", raft: "a", etcd: "a", warned: "b"},
		"stopped follower":          {nodes: "abc1", blocked: "*>b b>*", raft: "a", etcd: "a"},
		"two of three blocked":      {nodes: "abc1", blocked: "*>a *>b", raft: "a", etcd: "abc", warned: "ab"},
		"two of five blocked":       {nodes: "abcde", blocked: "*>a *>b", raft: "ac", etcd: "abc", warned: "ab"},
		"all blocked":               {nodes: "abc1", blocked: "*>a *>b *>c", raft: "a", etcd: "a"},
		"one control node":          {nodes: "a12", blocked: "*>a", raft: "a", etcd: "a"},
		"one voter":                 {nodes: "ab", nonVoters: "b", blocked: "*>a", raft: "a", etcd: "ab", warned: "a"},
		"nobody else can lead":      {nodes: "abc", unfit: "bc", blocked: "*>a", raft: "a", etcd: "a"},
		"fault in two surveys":      {nodes: "abc1", blocked: "*>a", lasts: 15 * time.Second, raft: "a", etcd: "a"},
		"overloaded leader":         {nodes: "abc12", busy: "a", raft: "a", etcd: "a"},

		"leader without keys":   {nodes: "abc1", keyless: "a", raft: "ab", etcd: "ab"},
		"one key holder":        {nodes: "abcde", keyless: "abcd", raft: "ae", etcd: "abcde"},
		"no key holder":         {nodes: "abc", keyless: "abc", raft: "a", etcd: "a"},
		"follower without keys": {nodes: "abc", keyless: "b", raft: "a", etcd: "a"},
		"unfit key holder":      {nodes: "abc", keyless: "ab", unfit: "c", raft: "a", etcd: "a"},
		"blocked key holder":    {nodes: "abc12", keyless: "bc", blocked: "1>a 2>a", raft: "ab", etcd: "ab", warned: "a"},
	} {
		for _, variant := range []string{"raft drop", "raft reject", "etcd drop", "etcd reject"} {
			t.Run(name+"/"+variant, func(t *testing.T) {
				t.Parallel()
				checkScenario(t, sc, strings.HasPrefix(variant, "etcd"), strings.HasSuffix(variant, "drop"))
			})
		}
	}
}

func checkScenario(t *testing.T, sc scenario, etcd, drop bool) {
	synctest.Test(t, func(t *testing.T) {
		s := simulate(t, sc, etcd, drop)
		want := sc.raft
		if etcd {
			want = sc.etcd
		}

		for _, after := range []time.Duration{faultBegins + time.Minute, 5 * time.Minute} {
			time.Sleep(after)
			if _, got := s.state(); got != want {
				t.Fatalf("sequence of leaders = %q at %s after the fault began, want %q",
					got, time.Since(s.began)-faultBegins, want)
			}
		}

		leader, _ := s.state()
		if strings.Contains(sc.blocked, "*>"+leader) {
			return // the leader is unreachable, so no client can request its warnings
		}

		warned := ""
		for _, w := range s.monitors[leader].Warnings() {
			warned += w.Subject
		}
		if warned != sc.warned {
			t.Errorf("the leader warns about nodes %q, want %q", warned, sc.warned)
		}
	})
}

func TestReelectedNodeHandsOverAgainUpToALimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := simulate(t, scenario{nodes: "abc", blocked: "*>a"}, false, true)

		for range 5 {
			time.Sleep(time.Minute)
			s.replace("b", "a")
		}

		if _, got := s.state(); got != "abababa" {
			t.Errorf("sequence of leaders = %q, want \"abababa\" (three handovers in five minutes)", got)
		}
	})
}

func TestAbstainingNodeLeadsIfNobodyElseDoes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &simulation{}
		c := &reachability.Campaign{Leader: s.state,
			Lead: func(ctx context.Context) error { return s.campaign(ctx, "a") }}
		go c.Run(t.Context())
		time.Sleep(2 * time.Second)

		c.HandOver(t.Context(), nil)
		time.Sleep(5 * time.Second)

		if _, got := s.state(); got != "aa" {
			t.Errorf("sequence of leaders = %q, want \"aa\" (a second term for node a)", got)
		}
	})
}

func TestOnlyControlNodesMayRequestProbes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := simulate(t, scenario{nodes: "a12"}, false, false)

		_, err := s.prober("1", "2").ProbeControlNodes(t.Context(), nil)

		if !fault.Is(err, fault.Denied) {
			t.Errorf("ProbeControlNodes called by a proxy: got error %v, want Denied", err)
		}
	})
}
