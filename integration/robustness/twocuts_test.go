package robustness_test

import (
	"fmt"
	"slices"
)

// The links that a cut-links step can cut. They connect the leader, a follower, the other follower, a node
// that is only a proxy, and etcd. "proxy-remote" is the proxy's link to the regions of the leader and the
// other follower.
var namedLinks = []string{
	"leader-follower", "follower-other", "follower-etcd", "proxy-leader", "proxy-follower", "proxy-remote",
}

// restarts say when a cut-links step restarts the follower and the proxy, relative to the revocation.
var restarts = []string{"never", "before", "after"}

// topology is the mesh during a cut-links step.
type topology struct {
	leader, follower, other, proxy *machine

	cut     [][2]*machine
	etcdCut bool // the follower cannot reach etcd
}

func (c *cluster) newTopology(links []string) (*topology, error) {
	t := &topology{leader: c.leader(), follower: c.nodeFor(aFollower, nil), proxy: c.nodeFor(aProxy, nil)}
	t.other = c.nodeFor(aFollower, t.follower)
	if t.other == nil || t.proxy == nil {
		return nil, errNotApplicable
	}

	pairs := map[string][][2]*machine{
		"leader-follower": {{t.leader, t.follower}},
		"follower-other":  {{t.follower, t.other}},
		"proxy-leader":    {{t.proxy, t.leader}},
		"proxy-follower":  {{t.proxy, t.follower}},
		"proxy-remote":    {{t.proxy, t.leader}, {t.proxy, t.other}},
	}
	for _, link := range links {
		t.cut = append(t.cut, pairs[link]...)
	}

	t.etcdCut = slices.Contains(links, "follower-etcd")
	if t.etcdCut && c.etcd == nil {
		return nil, errNotApplicable
	}
	return t, nil
}

func (t *topology) connected(a, b *machine) bool {
	return !slices.Contains(t.cut, [2]*machine{a, b}) && !slices.Contains(t.cut, [2]*machine{b, a})
}

// canHear reports whether a chain of working links leads from a node, over control nodes, to the commits.
func (t *topology) canHear(m *machine) bool {
	// The link between the leader and the other follower is never cut.
	follower := t.connected(t.follower, t.leader) || t.connected(t.follower, t.other) ||
		t.follower.etcd != nil && !t.etcdCut

	switch m {
	case t.follower:
		return follower
	case t.proxy:
		return t.connected(m, t.leader) || t.connected(m, t.other) || follower && t.connected(m, t.follower)
	}
	return true
}

// cutLinks cuts two links at once, and revokes a session. Every proxy must enforce the revocation in time
// once it can hear of it, and must not forget it in a restart. The arguments are the two links, the time of
// the restart and the kind of revocation.
func (c *cluster) cutLinks(args []string) error {
	if len(c.controls) < 3 {
		return errNotApplicable
	}
	c.must(c.settle(nil))
	if c.etcd == nil {
		c.awaitVoters()
	}

	browsers, err := c.newSessions(2)
	if err != nil {
		return err
	}
	victim, bystander := browsers[0], browsers[1]

	t, err := c.newTopology(args[:2])
	if err != nil {
		return err
	}
	heal := c.applyCuts(t)
	defer heal()

	if args[2] == "before" {
		c.restartBehindCuts(t)
	}
	r := c.beginRevocation(args[3], victim)
	informed := slices.DeleteFunc(c.servingProxies(), func(m *machine) bool { return !t.canHear(m) })
	c.awaitRefusal(victim.session, informed, "with two links cut")
	c.checkOnlyVictimIsRefused(victim, bystander, informed)

	if args[2] == "after" {
		// Isolate both nodes, so that they cannot fetch the revocation again.
		c.setCut(t.follower, true)
		c.setCut(t.proxy, true)
		c.restartBehindCuts(t)
		c.checkOnlyVictimIsRefused(victim, bystander, informed)
	}

	heal()
	c.awaitRefusal(victim.session, c.servingProxies(), "after the links have healed")
	c.finishRevocation(r)
	return nil
}

// applyCuts drops all packets on the topology's cut links.
func (c *cluster) applyCuts(t *topology) (heal func()) {
	var heals []func()
	for _, link := range t.cut {
		a, b := link[0].Name, link[1].Name
		heals = append(heals, c.mesh.CutLink(a, b), c.mesh.CutLink(b, a))
	}
	if t.etcdCut {
		t.follower.etcd.setCut(true)
	}

	return func() {
		for _, heal := range heals {
			heal()
		}
		c.setCut(t.follower, false)
		c.setCut(t.proxy, false)
	}
}

func (c *cluster) restartBehindCuts(t *topology) {
	// A control node keeps no state on disk with etcd, so it cannot serve if it starts without etcd.
	for _, m := range []*machine{t.follower, t.proxy} {
		if m.etcd != nil && (t.etcdCut || m.cut) {
			continue
		}
		c.kill(m)
		c.must(c.restart([]string{m.Name}))
	}
}

// checkOnlyVictimIsRefused checks that all proxies serve the bystander, which a proxy that refuses everyone
// would not, and that the informed proxies then still refuse the victim.
func (c *cluster) checkOnlyVictimIsRefused(victim, bystander *browser, informed []*machine) {
	for _, m := range c.servingProxies() {
		c.eventually("liveness", func() error { return bystander.session.try(c.t.Context(), m) })
	}

	for _, m := range informed {
		if victim.session.try(c.t.Context(), m) == nil {
			c.t.Fatalf("safety: revoked %s is accepted again at %s, want it refused", victim.session, m.nodeName())
		}
	}
}

// awaitRefusal checks that the proxies refuse a revoked credential within revocationDeadline.
func (c *cluster) awaitRefusal(revoked *credential, proxies []*machine, when string) {
	behind := slices.Clone(proxies)
	err := within(revocationDeadline, func() error {
		behind = slices.DeleteFunc(behind, func(m *machine) bool { return revoked.try(c.t.Context(), m) != nil })
		if len(behind) > 0 {
			return fmt.Errorf("revoked %s still works at %s", revoked, behind[0].nodeName())
		}
		return nil
	})
	if err != nil {
		c.t.Fatalf("safety: the revocation is not enforced within %s %s: %v", revocationDeadline, when, err)
	}
}
