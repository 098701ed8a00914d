package keyring_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
)

func TestNodeBelongsToItsRecipientGroups(t *testing.T) {
	t.Parallel()
	proxy := []keyring.Role{keyring.RoleProxy}
	groups := []string{keyring.GroupControl, keyring.GroupGossip, keyring.GroupProxies,
		keyring.AssertionGroup("eu", ""), keyring.AssertionGroup("eu", "a-*"), keyring.AssertionGroup("us", "")}

	for _, n := range []keyring.Node{
		{Region: "eu", Roles: proxy},
		{Region: "eu", Roles: proxy, RouteSelector: "a-*"},
		{Region: "eu", Roles: proxy, RouteSelector: "a-*", Private: true},
		{Region: "eu", Roles: []keyring.Role{keyring.RoleAggregator}},
		{Region: "eu", Roles: []keyring.Role{keyring.RoleControl}},
	} {
		for _, group := range groups {
			want := n.HasRole(keyring.RoleControl) || slices.Contains(n.RecipientGroups(), group)
			if n.BelongsTo(group) != want {
				t.Errorf("node %+v: BelongsTo(%s) = %t, want %t", n, group, !want, want)
			}
		}
	}
}
