package robustness_test

import (
	"slices"
	"time"
)

// revocationDeadline is how long a node may miss a revocation that a reachable control node has.
const revocationDeadline = 15 * time.Second

var (
	linkEnds = []string{theLeader, aFollower, aProxy, theEtcd}
	// A "one-way" cut drops only the connections that the link's first end opens.
	linkCuts = []string{"both", "one-way"}
)

// links returns the pairs of endpoints that can be cut in a mesh with three control nodes.
func (s sequence) links() []string {
	links := []string{"leader follower", "follower leader", "proxy leader", "proxy follower"}
	if s.engine == "etcd" {
		return append(links, "follower etcd", "leader etcd")
	}
	return append(links, "leader follower", "follower follower")
}

// cutLink cuts the link between two nodes, or from a control node to etcd, and revokes a session. Every
// node can still reach a control node that has the revocation, so every proxy must enforce it in time and
// keep serving other users. The arguments are the two endpoints, the kind of cut and the kind of
// revocation.
func (c *cluster) cutLink(args []string) error {
	if len(c.controls) < 3 || args[1] == theEtcd && c.etcd == nil {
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

	heal, err := c.dropPackets(args[0], args[1], args[2] == "both")
	if err != nil {
		return err
	}
	defer heal()

	r := c.beginRevocation(args[3], victim)
	c.awaitRefusal(victim.session, c.servingProxies(), "with one link cut")
	c.checkOnlyVictimIsRefused(victim, bystander, c.servingProxies())

	heal()
	c.finishRevocation(r)
	return nil
}

// dropPackets cuts the link between two nodes, which are named by their current function, such as "leader".
// The link between two control nodes is the link between their regions, so it also carries the traffic of
// separate proxies.
func (c *cluster) dropPackets(first, second string, bothWays bool) (heal func(), err error) {
	from := c.nodeFor(first, nil)
	if from != nil && from.etcd != nil && second == theEtcd { // etcd opens no connections
		from.etcd.setCut(true)
		return func() { from.etcd.setCut(false) }, nil
	}

	to := c.nodeFor(second, from)
	if from == nil || to == nil {
		return nil, errNotApplicable
	}

	near, far := []*machine{from}, []*machine{to}
	if from.isControl() && to.isControl() {
		near, far = c.regionOf(from), c.regionOf(to)
	}

	var heals []func()
	for _, a := range near {
		for _, b := range far {
			heals = append(heals, c.mesh.CutLink(a.Name, b.Name))
			if bothWays {
				heals = append(heals, c.mesh.CutLink(b.Name, a.Name))
			}
		}
	}

	return func() {
		for _, heal := range heals {
			heal()
		}
	}, nil
}

// regionOf returns the machines in a control node's region.
func (c *cluster) regionOf(control *machine) []*machine {
	return slices.Compact([]*machine{control, c.proxyBeside(control)})
}
