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

func TestDueToLeave(t *testing.T) {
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
	steady := func(count int, region string) contacts { return nodes(count, region, true, time.Hour) }
	gone := func(count int, region string) contacts { return nodes(count, region, false, after) }
	with := func(c contacts, key string, roles ...keyring.Role) contacts {
		c[0].Node.BoundKey, c[0].Node.Roles = key, roles
		return c
	}

	for name, tc := range map[string]struct {
		mesh []contacts
		want int
	}{
		"four of five":      {[]contacts{gone(4, "a"), steady(1, "a"), steady(3, "b")}, 4},
		"not long enough":   {[]contacts{nodes(1, "a", false, after-time.Second), steady(3, "a")}, 0},
		"another key":       {[]contacts{with(gone(1, "a"), "plain", keyring.RoleProxy), steady(3, "a")}, 0},
		"a key that is not": {[]contacts{with(gone(1, "a"), "deleted", keyring.RoleProxy), steady(3, "a")}, 0},
		"another role, too": {[]contacts{with(gone(1, "a"), "fleet", keyring.RoleProxy, keyring.RoleAggregator),
			steady(3, "a")}, 0},
		"a whole region": {[]contacts{gone(2, "a"), steady(9, "b")}, 0},
		"all proxies of a region": {[]contacts{gone(2, "a"), with(steady(1, "a"), "plain", keyring.RoleControl),
			steady(9, "b")}, 0},
		"a region that is returning": {[]contacts{gone(2, "a"), nodes(1, "a", true, time.Second),
			steady(9, "b")}, 0},
		"most of the mesh":               {[]contacts{gone(4, "a"), steady(3, "a")}, 0},
		"most of the mesh, over regions": {[]contacts{gone(1, "a"), steady(3, "a"), gone(3, "b")}, 0},
		"most of the mesh is returning":  {[]contacts{gone(1, "a"), nodes(3, "a", true, 0), steady(3, "a")}, 0},
		"one, long after most": {[]contacts{gone(1, "a"), nodes(9, "a", false, time.Hour),
			steady(3, "a")}, 1},
	} {
		if got := s.DueToLeave(slices.Concat(tc.mesh...)); len(got) != tc.want {
			t.Errorf("%s: DueToLeave returned %d nodes, want %d", name, len(got), tc.want)
		}
	}
}

func TestLeaveAfterHasBoundsAndNeedsProxies(t *testing.T) {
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
