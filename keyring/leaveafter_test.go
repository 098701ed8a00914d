package keyring_test

import (
	"crypto/ed25519"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestSilentProxiesAreDueForRemovalExceptInMassOutage(t *testing.T) {
	t.Parallel()
	const after = 10 * time.Minute
	s := keyring.NewSnapshot(revision.Revision{}, keyring.Contents{
		Keys: map[string]*keyring.Key{"fleet": {LeaveAfter: after}, "plain": {}}})

	type contacts = []keyring.Contact
	nodes := func(count int, region string, live bool, since time.Duration) (out contacts) {
		for range count {
			out = append(out, keyring.Contact{Live: live, For: since, Node: &keyring.Node{Region: region,
				Roles: []keyring.Role{keyring.RoleProxy}, BoundKey: "fleet", State: keyring.NodeActive}})
		}
		return out
	}
	liveNodes := func(count int, region string) contacts { return nodes(count, region, true, time.Hour) }
	silentNodes := func(count int, region string) contacts { return nodes(count, region, false, after) }
	withKeyAndRoles := func(c contacts, key string, roles ...keyring.Role) contacts {
		c[0].Node.BoundKey, c[0].Node.Roles = key, roles
		return c
	}

	for name, tc := range map[string]struct {
		mesh []contacts
		want int
	}{
		"four of five":      {[]contacts{silentNodes(4, "a"), liveNodes(1, "a"), liveNodes(3, "b")}, 4},
		"not long enough":   {[]contacts{nodes(1, "a", false, after-time.Second), liveNodes(3, "a")}, 0},
		"another key":       {[]contacts{withKeyAndRoles(silentNodes(1, "a"), "plain", keyring.RoleProxy), liveNodes(3, "a")}, 0},
		"a key that is not": {[]contacts{withKeyAndRoles(silentNodes(1, "a"), "deleted", keyring.RoleProxy), liveNodes(3, "a")}, 0},
		"another role, too": {[]contacts{withKeyAndRoles(silentNodes(1, "a"), "fleet", keyring.RoleProxy, keyring.RoleAggregator),
			liveNodes(3, "a")}, 0},
		"a whole region": {[]contacts{silentNodes(2, "a"), liveNodes(9, "b")}, 0},
		"all proxies of a region": {[]contacts{silentNodes(2, "a"), withKeyAndRoles(liveNodes(1, "a"), "plain", keyring.RoleControl),
			liveNodes(9, "b")}, 0},
		"a region that is returning": {[]contacts{silentNodes(2, "a"), nodes(1, "a", true, time.Second),
			liveNodes(9, "b")}, 0},
		"most of the mesh":               {[]contacts{silentNodes(4, "a"), liveNodes(3, "a")}, 0},
		"most of the mesh, over regions": {[]contacts{silentNodes(1, "a"), liveNodes(3, "a"), silentNodes(3, "b")}, 0},
		"most of the mesh is returning":  {[]contacts{silentNodes(1, "a"), nodes(3, "a", true, 0), liveNodes(3, "a")}, 0},
		"one, long after most": {[]contacts{silentNodes(1, "a"), nodes(9, "a", false, time.Hour),
			liveNodes(3, "a")}, 1},
	} {
		if got := s.DueToLeave(slices.Concat(tc.mesh...)); len(got) != tc.want {
			t.Errorf("%s: DueToLeave returned %d nodes, want %d", name, len(got), tc.want)
		}
	}
}

func TestLeaveAfterRequiresValidRangeAndProxyGrant(t *testing.T) {
	t.Parallel()
	public, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	proxy := []keyring.Role{keyring.RoleProxy}
	for i, r := range []keyring.KeyRequest{
		{Grants: proxy, LeaveAfter: -time.Minute},
		{Grants: proxy, LeaveAfter: keyring.MinLeaveAfter - 1},
		{Grants: proxy, LeaveAfter: keyring.MaxLeaveAfter + 1},
		{Grants: []keyring.Role{keyring.RoleControl}, LeaveAfter: time.Hour},
		{Service: "ci", LeaveAfter: time.Hour},
	} {
		r.PublicKey, r.Name, r.Now = public, "key-"+strconv.Itoa(i), time.Now()
		if _, err := keyring.IssueKey(r); err == nil || !strings.Contains(err.Error(), "leave_after") {
			t.Errorf("IssueKey(%s): got error %v, want one that names leave_after", r.Name, err)
		}
	}
}
