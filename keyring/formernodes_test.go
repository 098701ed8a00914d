package keyring_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestDepartedProxyIsArchivedOnlyWhenNothingDependsOnIt(t *testing.T) {
	t.Parallel()
	type contents = keyring.Contents
	departedProxy := func(id string, ago time.Duration) *keyring.Node {
		return &keyring.Node{ID: id, Region: "eu", Roles: []keyring.Role{keyring.RoleProxy}, State: keyring.NodeLeft,
			StateSince: now.Add(-ago)}
	}

	for name, c := range map[string]struct {
		change func(n *keyring.Node, c *contents)
		want   []string
	}{
		"a proxy that left a day ago": {func(*keyring.Node, *contents) {}, []string{"n"}},
		"all but the last of a region": {func(_ *keyring.Node, c *contents) {
			c.Nodes["other"], c.Nodes["older"] = departedProxy("other", 25*time.Hour), departedProxy("older", 26*time.Hour)
		}, []string{"older", "other"}},
		"its sign-ins may last":      {change: func(n *keyring.Node, _ *contents) { n.StateSince = now.Add(-keyring.MaxSession) }},
		"its certificate is valid":   {change: func(n *keyring.Node, _ *contents) { n.CertExpiresAt = now }},
		"it is revoked":              {change: func(n *keyring.Node, _ *contents) { n.State = keyring.NodeRevoked }},
		"it is quarantined":          {change: func(n *keyring.Node, _ *contents) { n.State = keyring.NodeQuarantined }},
		"the last of its region":     {change: func(n *keyring.Node, _ *contents) { n.Region = "us" }},
		"the last with its selector": {change: func(n *keyring.Node, _ *contents) { n.RouteSelector = "tag:a" }},
		"the last behind NAT":        {change: func(n *keyring.Node, _ *contents) { n.Addresses.DialOut = true }},
		"the last private one":       {change: func(n *keyring.Node, _ *contents) { n.Private = true }},
		"another record needs it":    {change: func(n *keyring.Node, _ *contents) { n.ID = "needed" }},
		"it was an aggregator, too": {change: func(n *keyring.Node, _ *contents) {
			n.Roles = append(n.Roles, keyring.RoleAggregator)
		}},
		"it is in a recipient group": {change: func(_ *keyring.Node, c *contents) {
			c.Groups = map[string]*keyring.RecipientGroup{"gossip": {Name: "gossip", Wraps: []keyring.Wrap{{Node: "n"}}}}
		}},
		"its tokens verify": {change: func(_ *keyring.Node, c *contents) {
			c.SigningKeys = map[string]*keyring.SigningKey{
				"s": {KID: "s", Kind: keyring.SigningSession, Node: "n", State: keyring.SigningVerifyOnly}}
		}},
	} {
		n, other := departedProxy("n", keyring.FormerAfter), departedProxy("other", 0)
		other.State = keyring.NodeActive
		all := contents{Nodes: map[string]*keyring.Node{"other": other}}
		c.change(n, &all)
		all.Nodes[n.ID] = n

		var got []string
		needed := func(id string) bool { return id == "needed" }
		for _, due := range keyring.NewSnapshot(revision.Revision{}, all).DueToMove(now, needed) {
			got = append(got, due.ID)
		}

		if !slices.Equal(got, c.want) {
			t.Errorf("%s: DueToMove = %q, want %q", name, got, c.want)
		}
	}
}

// A node that has left still knows keys, so a denial that revokes it still has to be applied. A denial that
// only quarantines or removes the node is already settled.
func TestOnlyRevocationStillAppliesToDepartedNode(t *testing.T) {
	t.Parallel()
	left := map[string]*keyring.Node{"n": {ID: "n", State: keyring.NodeLeft}}
	for where, contents := range map[string]keyring.Contents{"nodes": {Nodes: left}, "former": {Former: left}} {
		s := keyring.NewSnapshot(revision.Revision{}, contents)
		for state, settled := range map[keyring.NodeState]bool{
			"": false, keyring.NodeRevoked: false, keyring.NodeQuarantined: true, keyring.NodeLeft: true,
		} {
			if got := s.Refuses(&keyring.Denial{Kind: keyring.DenyNode, Value: "n", State: string(state)}); got != settled {
				t.Errorf("departed node listed in %s, denial with state %q: Refuses = %t, want %t", where, state, got, settled)
			}
		}
	}
}
