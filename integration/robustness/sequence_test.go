package robustness_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// operation is one kind of step.
type operation struct {
	name   string
	weight int // relative frequency in generate; 0 means never drawn
	// play returns an error if the step does not apply, for example because its node is down. The step is then
	// skipped, so every subsequence of a sequence is valid, too.
	play func(c *cluster, args []string) error
	// args has the possible values of each argument.
	args [][]string
}

func (s sequence) operations() []operation {
	var (
		controls = []string{"c1", "c2", "c3"}[:s.controls]
		proxies  = []string{"p1", "p2", "p3"}
		servers  = slices.Concat(s.regionalProxies(), proxies)
		members  = slices.Concat(controls, s.separateProxies(), proxies)
		nodes    = slices.Concat(members, []string{aggregator})
		users    = []string{"ana", "bob", "mallory"}
		browsers = []string{"b1", "b2"}
		keys     = []string{edgeKey, ciKey}
	)
	op := func(name string, weight int, play func(*cluster, []string) error, args ...[]string) operation {
		return operation{name, weight, play, args}
	}

	return []operation{
		op("join", 10, (*cluster).join, proxies),
		op("leave", 3, (*cluster).leave, proxies),
		op("crash", 5, (*cluster).crash, nodes),
		op("start", 16, (*cluster).restart, nodes),
		op("partition", 5, (*cluster).partition, nodes),
		op("heal", 16, (*cluster).heal, nodes),
		op("change-leader", 2, (*cluster).changeLeader),
		op("firewall-leader", 1, (*cluster).firewallLeader, []string{"all", "new"}, users),
		op("settle", 2, (*cluster).settle),

		op("rotate", 6, (*cluster).rotate, []string{"ca", "session-keys", "gossip-key", "group"}),
		op("issue-key", 8, (*cluster).issueKey, keys),
		op("rotate-key", 3, (*cluster).rotateKey, keys),
		op("rotate-key-by-schedule", 3, (*cluster).rotateKeyBySchedule, keys),

		op("snapshot", 2, (*cluster).snapshot),
		op("restore-and-crash", 0, (*cluster).restoreAndCrash, []string{duringReview, afterConfirm}),
		op("restore", 2, (*cluster).restore),
		op("restore-new-mesh", 2, (*cluster).restoreNewMesh),
		op("lose-commits", 2, (*cluster).loseCommits),

		op("sign-in", 16, (*cluster).signIn, servers, browsers, users),
		op("step-up", 10, (*cluster).stepUp, servers, browsers, users),
		op("show-device", 3, (*cluster).showDevice, servers, users),
		op("sign-out", 8, (*cluster).signOut, servers, browsers),
		op("login", 8, (*cluster).login, browsers),
		op("work-offline", 3, (*cluster).workOffline, proxies),

		op("revoke-session", 2, (*cluster).revokeSession, browsers),
		op("revoke-user", 2, (*cluster).revokeUser, users),
		op("block", 2, (*cluster).block, users),
		op("block-at", 1, (*cluster).blockAt, members, users),
		op("unblock", 6, (*cluster).unblock, users),
		op("deactivate", 2, (*cluster).deactivate, users),
		op("block-device", 1, (*cluster).blockDevice),
		op("unblock-device", 2, (*cluster).unblockDevice),
		op("revoke-key", 3, (*cluster).revokeKey, keys, []string{"keep", "quarantine", "kill"}),
		op("revoke-key-id", 1, (*cluster).revokeKeyID, keys),
		op("suspend-key", 2, (*cluster).suspendKey, keys),
		op("resume-key", 6, (*cluster).resumeKey, keys),
		op("revoke-node", 2, (*cluster).revokeNode, proxies),
		op("quarantine", 2, (*cluster).quarantine, proxies),
		op("release", 6, (*cluster).release, proxies),
		op("revoke-signing-keys", 1, (*cluster).revokeSigningKeys, servers),
		op("revoke-admin", 1, (*cluster).revokeAdmin),

		op("admin-login", 0, (*cluster).adminLogin, controls, users), // see addAdminLogins
		op("delegate", 0, (*cluster).delegate, []string{"wide", "narrow"}),
		op("edit-route", 0, (*cluster).editRoute, []string{"ok", "out-of-bounds", "signed-out"}),
		op("replace-control", 0, (*cluster).replaceControl, controls),
		op("disable", 0, (*cluster).disable, users), // see addDisabledAccount
		op("outlast-recheck", 0, (*cluster).outlastRecheck),
		op("save-etcd", 0, (*cluster).saveEtcd), // see addEtcdRestores
		op("restore-etcd", 0, (*cluster).restoreEtcd),
		op("interrupt", 0, (*cluster).interrupt, changeNames(), faults, faultPoints), // see addInterrupts

		op("join-at-once", 0, (*cluster).joinAtOnce, joinFaults), // see addConcurrentJoins

		op("cut-link", 0, (*cluster).cutLink, linkEnds, linkEnds, linkCuts, sessionRevocations), // see addOutages
		op("reboot", 0, (*cluster).reboot, rebootedNodes, downtimes, sessionRevocations),
		op("recover", 0, (*cluster).revokeAndRecover, survivors, signedRevocations),
		op("cut-links", 0, (*cluster).cutLinks, namedLinks, namedLinks, restarts, sessionRevocations),
		op("second-provider", 0, (*cluster).blockAtSecondProvider, []string{"before", "after"}),
		op("stay-away", 0, (*cluster).stayAway, []string{aFollower, aProxy}, []string{"cut", "off"}),
	}
}

// sequence is a mesh layout and the steps that are played on it. Its text form begins with the engine and
// the number of control nodes: "raft 1; sign-in p1 b1 ana; partition p1; sign-out p1 b1".
//
// By default, the control nodes c1 to c3 are also proxies. In "raft 3 separate", they are not, and the
// proxies e1 to e3 serve the users in their regions.
type sequence struct {
	engine   string
	controls int
	separate bool
	steps    []string
}

func (s sequence) String() string {
	mesh := fmt.Sprintf("%s %d", s.engine, s.controls)
	if s.separate {
		mesh += " separate"
	}
	return strings.Join(append([]string{mesh}, s.steps...), "; ")
}

func (s sequence) separateProxies() []string {
	if !s.separate {
		return nil
	}
	return []string{"e1", "e2", "e3"}[:s.controls]
}

// regionalProxies returns the name of the proxy in each control node's region.
func (s sequence) regionalProxies() []string {
	if s.separate {
		return s.separateProxies()
	}
	return []string{"c1", "c2", "c3"}[:s.controls]
}

func parseSequence(t *testing.T, text string) (s sequence) {
	t.Helper()
	mesh, steps, _ := strings.Cut(text, ";")
	mesh, s.separate = strings.CutSuffix(mesh, " separate")
	_, err := fmt.Sscanln(mesh, &s.engine, &s.controls)
	if err != nil || s.engine != "raft" && s.engine != "etcd" || s.controls != 1 && s.controls != 3 {
		t.Fatalf(`the sequence begins with %q: want raft or etcd, then 1 or 3, and optionally "separate"`, mesh)
	}

	for step := range strings.SplitSeq(steps, ";") {
		step = strings.TrimSpace(step)
		if _, _, ok := s.lookup(step); !ok {
			t.Fatalf("unknown step %q: see the operations in sequence_test.go", step)
		}
		s.steps = append(s.steps, step)
	}
	return s
}

func (s sequence) lookup(step string) (op operation, args []string, ok bool) {
	words := strings.Split(step, " ")
	for _, op := range s.operations() {
		if op.name == words[0] && slices.EqualFunc(op.args, words[1:], slices.Contains) {
			return op, words[1:], true
		}
	}
	return operation{}, nil, false
}

// generate returns the sequence of a seed. Eight consecutive seeds cover both engines, with one and with three
// control nodes, in both layouts.
func generate(seed uint64, length int) sequence {
	random := rand.New(rand.NewPCG(seed, 0))
	s := sequence{engine: []string{"raft", "etcd"}[seed%2], controls: []int{1, 3}[seed/2%2],
		separate: seed/4%2 == 1}

	// Each seed omits some operations and favours others (swarm testing), which makes long runs of related
	// steps more likely than one fixed distribution would.
	var choices []operation
	for _, op := range s.operations() {
		if op.weight == 0 {
			continue
		}
		factor := []int{0, 1, 1, 1, 3}[random.IntN(5)]
		choices = append(choices, slices.Repeat([]operation{op}, op.weight*factor)...)
	}

	for range length {
		op := choices[random.IntN(len(choices))]
		words := []string{op.name}
		for _, values := range op.args {
			words = append(words, values[random.IntN(len(values))])
		}
		s.steps = append(s.steps, strings.Join(words, " "))
	}

	s.addAdminLogins(rand.New(rand.NewPCG(seed, 1)))
	s.addDisabledAccount(rand.New(rand.NewPCG(seed, 2)))
	s.addInterrupts(rand.New(rand.NewPCG(seed, 3)))
	s.addEtcdRestores(rand.New(rand.NewPCG(seed, 4)))
	s.addOutages(rand.New(rand.NewPCG(seed, 5)))
	s.addMissedBlocks(rand.New(rand.NewPCG(seed, 6)))
	s.addConcurrentJoins(rand.New(rand.NewPCG(seed, 7)))
	return s
}

// addAdminLogins inserts one login for every ten steps. A login changes nothing for the other steps, so every
// seed can have some.
func (s *sequence) addAdminLogins(random *rand.Rand) {
	for range len(s.steps) / 10 {
		step := fmt.Sprintf("admin-login c%d %s", 1+random.IntN(s.controls),
			[]string{"ana", "bob", zoneEditor}[random.IntN(3)])
		s.steps = slices.Insert(s.steps, random.IntN(len(s.steps)), step)
	}
}

// addDisabledAccount inserts steps in which a user logs in and is then disabled. They go into the last
// third, because the account cannot be used afterwards.
func (s *sequence) addDisabledAccount(random *rand.Rand) {
	user := []string{"ana", "bob", "mallory"}[random.IntN(3)]
	at := len(s.steps) - random.IntN(len(s.steps)/3+1)

	s.steps = slices.Insert(s.steps, at, "sign-in "+s.regionalProxies()[0]+" b2 "+user, "login b2", "disable "+user)
	s.steps = append(s.steps, "outlast-recheck")
}

// addInterrupts inserts one interrupted change for every twenty steps. Half of them are changes that take
// several commits, which have the most ways to go wrong.
func (s *sequence) addInterrupts(random *rand.Rand) {
	all := changes()
	long := slices.DeleteFunc(changes(), func(ch change) bool { return !ch.long })

	for range len(s.steps) / 20 {
		from := [][]change{all, long}[random.IntN(2)]
		step := fmt.Sprintf("interrupt %s %s %s", from[random.IntN(len(from))].name,
			faults[random.IntN(len(faults))], faultPoints[random.IntN(len(faultPoints))])
		s.steps = slices.Insert(s.steps, random.IntN(len(s.steps)), step)
	}
}

// shrink removes ever smaller runs of steps for as long as the sequence still fails.
func shrink(s sequence, fails func(sequence) bool) sequence {
	for size := (len(s.steps) + 1) / 2; size > 0; size /= 2 {
		for end := len(s.steps); end > 0; end -= size {
			shorter := s
			shorter.steps = slices.Concat(s.steps[:max(end-size, 0)], s.steps[end:])
			if fails(shorter) {
				s = shorter
			}
		}
	}
	return s
}

func TestPrintedSequenceReproducesSeed(t *testing.T) {
	t.Parallel()
	for seed := range uint64(20) {
		got := parseSequence(t, generate(seed, 100).String())
		if diff := cmp.Diff(generate(seed, 100), got, cmp.AllowUnexported(sequence{})); diff != "" {
			t.Errorf("seed %d (-want +got):\n%s", seed, diff)
		}
	}
}

func TestShrinkKeepsOnlyNecessarySteps(t *testing.T) {
	t.Parallel()
	long := generate(1, 50)
	long.steps[7], long.steps[31] = "cause", "effect"

	got := shrink(long, func(s sequence) bool {
		return slices.Contains(s.steps, "cause") && slices.Contains(s.steps, "effect")
	})

	if diff := cmp.Diff([]string{"cause", "effect"}, got.steps); diff != "" {
		t.Errorf("steps (-want +got):\n%s", diff)
	}
}
