package robustness_test

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// This file has the helpers shared by the outage steps, such as cut-link, reboot and recover. Each of these
// steps heals all faults, causes one outage, revokes something during the outage, and repairs the mesh again.

// These steps name nodes by their current function, because a sequence cannot know which node is the
// leader.
const (
	theLeader = "leader"
	aFollower = "follower" // any other control node
	aProxy    = "proxy"    // a node that is only a proxy
	theEtcd   = "etcd"
)

// sessionRevocations are the ways to end a session.
var sessionRevocations = []string{"session", "user", "block"}

// nodeFor returns a serving node, other than except, that has the given function, or nil if there is none.
// It prefers the control nodes' regions, so that a proxy is usually in the same region as the follower or
// the leader that a step has chosen.
func (c *cluster) nodeFor(function string, except *machine) *machine {
	leader := c.leader()
	if function == theLeader {
		if leader == except {
			return nil
		}
		return leader
	}

	for _, m := range c.machines {
		matches := function == aFollower && m.isControl() && m != leader ||
			function == aProxy && m.isProxy() && !m.isControl()
		if matches && m != except && m.reachable() && m.mustServe() {
			return m
		}
	}
	return nil
}

// servingProxies returns the running proxies that must serve users.
func (c *cluster) servingProxies() []*machine {
	return slices.DeleteFunc(c.proxies(), func(m *machine) bool { return !m.up || !m.mustServe() })
}

// newSessions signs in n different users, and waits until every proxy accepts their sessions. It lifts blocks
// if necessary, or a long sequence would soon run out of users. The mesh must have settled.
func (c *cluster) newSessions(n int) (browsers []*browser, err error) {
	var free, blocked []string
	for _, user := range []string{"bob", "mallory", "ana"} {
		switch {
		case slices.Contains(c.disabled, user):
		case c.model.labelled("account:" + user)[0].valid():
			free = append(free, user)
		default:
			blocked = append(blocked, user)
		}
	}
	users := slices.Concat(free, blocked)
	if len(users) < n {
		return nil, errors.New("too few users can sign in")
	}

	for _, user := range users[:n] {
		if slices.Contains(blocked, user) {
			c.liftBlock(user)
		}

		b := c.newBrowser(false)
		c.eventually("liveness", func() error { return c.startSession(c.regional[0], b, signInPath, user) })
		for _, m := range c.servingProxies() {
			c.eventually("liveness", func() error { return b.session.try(c.t.Context(), m) })
		}
		browsers = append(browsers, b)
	}
	return browsers, nil
}

// liftBlock lifts a user's block, even if the model does not know of one, because a restore may have brought
// an old block back.
func (c *cluster) liftBlock(user string) {
	resp, err := call(c, iapmeshv1.RevocationServiceClient.LiftRevocation, &iapmeshv1.LiftRevocationRequest{
		Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: c.subjects[user]})
	if fault.Is(err, fault.NotFound) {
		return
	}
	c.must(err)

	c.lifted = append(c.lifted, c.subjects[user])
	for _, r := range c.model.blocksOf(user) {
		r.void = true
	}
	// Lifting any revocation of a user also ends the sessions that began before the lift.
	markUnspecified(slices.DeleteFunc(c.model.labelled("user:"+user), func(cred *credential) bool {
		return !cred.isSession()
	}))
	c.awaitRollout(resp.Rollout)
}

// pendingRevocation is a committed revocation of a browser's session that may not have reached all nodes.
type pendingRevocation struct {
	kind    string // one of sessionRevocations
	browser *browser
	value   string // the session's ID or the user's subject
	began   time.Time
	rollout *iapmeshv1.Rollout
}

// beginRevocation commits a revocation without waiting for its rollout.
func (c *cluster) beginRevocation(kind string, b *browser) pendingRevocation {
	req := &iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: c.subjects[b.user],
		Block: kind == "block", Reason: reason}
	if kind == "session" {
		req.Target = iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION
		req.Value = b.sessionID
	}

	began := c.mesh.Now().Truncate(time.Second)
	resp := mustCall(c, iapmeshv1.RevocationServiceClient.Revoke, req)
	return pendingRevocation{kind: kind, browser: b, value: req.Value, began: began, rollout: resp.Rollout}
}

// finishRevocation waits for the rollout, and records the revocation in the model.
func (c *cluster) finishRevocation(r pendingRevocation) {
	c.recordRevocation(r.kind, r.browser, c.awaitRollout(r.rollout))
}

func (c *cluster) recordRevocation(kind string, b *browser, covers coverage) {
	label := "user:" + b.user
	if kind == "session" {
		label = "session:" + b.sessionID
	}
	c.revoked(c.model.labelled(label), revocation{covers: covers})

	if kind == "block" {
		c.revoked(c.model.labelled("account:"+b.user), revocation{covers: covers, liftedBy: "unblock " + b.user})
	}
}

// within repeats check until it returns nil, and otherwise returns its last error. It counts only the pauses
// between the attempts against the limit, so that a busy machine gets more time.
func within(limit time.Duration, check func() error) error {
	const pause = 100 * time.Millisecond

	for waited := time.Duration(0); ; waited += pause {
		if err := check(); err == nil || waited >= limit {
			return err
		}
		<-time.After(pause)
	}
}

// addOutages inserts one cut link, one reboot and one recovery for every hundred steps, omitting any that
// do not apply to the mesh's layout.
func (s *sequence) addOutages(random *rand.Rand) {
	pick := func(values []string) string { return values[random.IntN(len(values))] }
	insert := func(words ...string) {
		s.steps = slices.Insert(s.steps, random.IntN(len(s.steps)), strings.Join(words, " "))
	}

	for range len(s.steps) / 100 {
		rebooted, survivor := aProxy, theLeader
		if s.controls == 3 {
			insert("cut-link", pick(s.links()), pick(linkCuts), pick(sessionRevocations))
			rebooted = pick([]string{aFollower, aFollower, theLeader, aProxy})
			survivor = pick(survivors)
		}

		insert("reboot", rebooted, pick(downtimes), pick(sessionRevocations))
		if s.controls == 3 || s.engine == "etcd" {
			insert("recover", survivor, pick(signedRevocations))
		}
	}
}

// addMissedBlocks inserts two cut links and a second provider for every hundred steps, and ends the sequence
// with a long absence.
func (s *sequence) addMissedBlocks(random *rand.Rand) {
	pick := func(values ...string) string { return values[random.IntN(len(values))] }
	insert := func(words ...string) {
		s.steps = slices.Insert(s.steps, random.IntN(len(s.steps)), strings.Join(words, " "))
	}

	links := slices.DeleteFunc(slices.Clone(namedLinks), func(link string) bool {
		return link == "follower-etcd" && s.engine != "etcd"
	})
	for range len(s.steps) / 100 {
		if s.controls == 3 {
			order := random.Perm(len(links))
			insert("cut-links", links[order[0]], links[order[1]], pick(restarts...), pick(sessionRevocations...))
		}
		insert("second-provider", pick("before", "after"))
	}

	absent := aProxy
	if s.controls == 3 && !s.separate {
		absent = pick(aProxy, aFollower)
	}
	s.steps = append(s.steps, "stay-away "+absent+" "+pick("cut", "off"))
}

func TestFixedSeedsGenerateEveryOutageType(t *testing.T) {
	t.Parallel()

	found := map[string]bool{}
	for _, seed := range fixedSeeds {
		for _, step := range generate(seed, 100).steps {
			name, _, _ := strings.Cut(step, " ")
			found[name] = true
		}
	}

	for _, name := range []string{"cut-link", "reboot", "recover", "cut-links", "second-provider", "stay-away"} {
		if !found[name] {
			t.Errorf("no fixed seed generates a %s step, want at least one", name)
		}
	}
}

// A random sequence may skip a step, or draw harmless arguments. These sequences have the worst cases.
func TestRevocationSurvivesPartitionRebootAndRecovery(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for name, text := range map[string]string{
		"raft": "raft 3; cut-link leader follower both session; reboot follower 12s block; recover follower block",
		"raft with separate proxies": "raft 3 separate; cut-link leader follower both block; " +
			"reboot follower 12s session; recover leader node",
		"etcd": "etcd 3; cut-link follower etcd both block; recover follower admin",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			playEveryStep(t, text)
		})
	}
}

func TestBlockHoldsDespiteTwoCutsSecondProviderAndLongAbsence(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for name, text := range map[string]string{
		"raft": "raft 3; cut-links leader-follower proxy-remote after block; second-provider after; " +
			"stay-away follower off",
		"raft with an isolated follower": "raft 3; cut-links leader-follower follower-other before block; " +
			"stay-away proxy cut",
		"etcd": "etcd 3; cut-links follower-etcd proxy-remote before block; second-provider before; " +
			"stay-away proxy off",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			playEveryStep(t, text)
		})
	}
}
