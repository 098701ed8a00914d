package keyring_test

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func oneOf[T any](r *rand.Rand, values ...T) T { return values[r.IntN(len(values))] }

// mutateRandomly returns either the map itself or a copy in which some random records are written or
// deleted.
func mutateRandomly[R any](r *rand.Rand, m map[string]*R, record func(id string) *R) map[string]*R {
	if r.IntN(3) == 0 {
		return m
	}

	out := map[string]*R{}
	maps.Copy(out, m)
	for range r.IntN(6) {
		id := fmt.Sprint(r.IntN(12))
		delete(out, id)
		if r.IntN(3) > 0 {
			out[id] = record(id)
		}
	}

	return out
}

func randomNextContents(r *rand.Rand, c keyring.Contents) keyring.Contents {
	c.Nodes = mutateRandomly(r, c.Nodes, func(id string) *keyring.Node {
		roles := []keyring.Role{keyring.RoleControl, keyring.RoleProxy, keyring.RoleAggregator}
		return &keyring.Node{ID: id, Region: oneOf(r, "a", "b", "c", ""),
			Addresses: keyring.Addresses{DialOut: r.IntN(4) == 0},
			Roles:     slices.DeleteFunc(roles, func(keyring.Role) bool { return r.IntN(2) == 0 }),
			State: oneOf(r, keyring.NodeEnrolled, keyring.NodeActive, keyring.NodeExpired, keyring.NodeLeft,
				keyring.NodeQuarantined, keyring.NodeRevoked)}
	})

	c.SigningKeys = mutateRandomly(r, c.SigningKeys, func(id string) *keyring.SigningKey {
		return &keyring.SigningKey{KID: id, Node: oneOf(r, "1", "a"), Region: oneOf(r, "a", "b"),
			RouteSelector: oneOf(r, "", "x"), State: oneOf(r, keyring.SigningActive, keyring.SigningRetired),
			Kind: oneOf(r, keyring.SigningSession, keyring.SigningAssertion, keyring.SigningSSH)}
	})

	c.Groups = mutateRandomly(r, c.Groups, func(id string) *keyring.RecipientGroup {
		return &keyring.RecipientGroup{Name: id,
			Wraps: []keyring.Wrap{{Node: oneOf(r, "1", "2")}, {Node: oneOf(r, "2", "3")}}}
	})

	return c
}

func scan[R any](m map[string]*R, keep func(*R) bool) (out []*R) {
	for _, id := range slices.Sorted(maps.Keys(m)) {
		if keep(m[id]) {
			out = append(out, m[id])
		}
	}
	return out
}

func checkEqualsScan[T comparable](t *testing.T, name string, got, want []T) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("%s = %v, want %v as found by a full scan", name, got, want)
	}
	clear(got) // Clearing the result checks that it shares no memory with the index.
}

func checkIndexes(t *testing.T, s *keyring.Snapshot) {
	t.Helper()
	with := func(role keyring.Role) []*keyring.Node {
		return scan(s.Nodes, func(n *keyring.Node) bool { return n.Trusted() && n.HasRole(role) })
	}

	trusted := scan(s.Nodes, (*keyring.Node).Trusted)
	checkEqualsScan(t, "TrustedNodes", s.TrustedNodes(), trusted)
	checkEqualsScan(t, "CountTrusted", []int{s.CountTrusted()}, []int{len(trusted)})
	checkEqualsScan(t, "ControlNodes", s.ControlNodes(), with(keyring.RoleControl))
	checkEqualsScan(t, "Aggregators", s.Aggregators(), with(keyring.RoleAggregator))
	checkEqualsScan(t, "DistrustedNodes", s.DistrustedNodes(),
		scan(s.Nodes, func(n *keyring.Node) bool { return !n.Trusted() && n.State != keyring.NodeLeft }))
	checkEqualsScan(t, "Regions", s.Regions(), s.Contents.Regions())

	var relayed []string
	for _, region := range []string{"", "a", "b", "c"} {
		in := scan(s.Nodes, func(n *keyring.Node) bool { return n.Region == region })
		checkEqualsScan(t, "NodesIn", s.NodesIn(region), in)
		checkEqualsScan(t, "ProxiesIn", s.ProxiesIn(region),
			slices.DeleteFunc(with(keyring.RoleProxy), func(n *keyring.Node) bool { return n.Region != region }))
		if slices.ContainsFunc(in, func(n *keyring.Node) bool {
			return n.HasRole(keyring.RoleProxy) && (n.State != keyring.NodeLeft || n.Addresses.DialOut)
		}) {
			relayed = append(relayed, region)
		}
	}
	checkEqualsScan(t, "RelayedRegions", slices.Collect(s.RelayedRegions), relayed)

	for _, k := range s.SigningKeys {
		checkEqualsScan(t, "KeysInSlot", s.KeysInSlot(k), scan(s.SigningKeys, k.SameSlot))
		checkEqualsScan(t, "VerifyingKeys", s.VerifyingKeys(k.Kind),
			scan(s.SigningKeys, func(o *keyring.SigningKey) bool { return o.Kind == k.Kind && o.Verifies() }))
	}

	for _, node := range []string{"1", "2", "3", "4"} {
		var names []string
		for name, g := range s.Groups {
			if slices.ContainsFunc(g.Wraps, func(w keyring.Wrap) bool { return w.Node == node }) {
				names = append(names, name)
			}
		}

		slices.SortFunc(names, cmp.Compare)
		checkEqualsScan(t, "GroupsOf", s.GroupsOf(node), names)
	}
}

func TestSnapshotIndexesMatchFullScan(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	r := rand.New(rand.NewPCG(1, 2))
	s := keyring.NewSnapshot(revision.Revision{}, keyring.Contents{})

	for range 1000 {
		before := s
		s = s.Next(revision.Revision{}, randomNextContents(r, s.Contents))
		checkIndexes(t, s)
		checkIndexes(t, before)
		checkIndexes(t, &keyring.Snapshot{Contents: s.Contents})

		if s.SameNodes(before) && !maps.Equal(s.Nodes, before.Nodes) ||
			s.SameGroups(before) && !maps.Equal(s.Groups, before.Groups) ||
			s.SameSigningKeys(before) && !maps.Equal(s.SigningKeys, before.SigningKeys) {
			t.Fatal("SameNodes, SameGroups or SameSigningKeys = true although the records changed, want false")
		}
	}
}

func TestUnchangedRecordsAreNotIndexedAgain(t *testing.T) { //nolint:paralleltest // it counts allocations
	c := keyring.Contents{Nodes: map[string]*keyring.Node{}, SigningKeys: map[string]*keyring.SigningKey{}}
	for i := range 1000 {
		id := fmt.Sprint(i)
		c.Nodes[id] = &keyring.Node{ID: id, Region: id, State: keyring.NodeActive}
		c.SigningKeys[id] = &keyring.SigningKey{KID: id, Node: id, Kind: keyring.SigningSession}
	}
	s := keyring.NewSnapshot(revision.Revision{}, c)

	allocations := testing.AllocsPerRun(10, func() {
		next := s.Next(revision.Revision{}, c)
		next.ControlNodes()
		next.ActiveSessionKey("1")
	})
	if allocations > 10 {
		t.Errorf("the next snapshot of the same 1,000 nodes makes %v allocations, want at most 10", allocations)
	}
}

func TestDeduplicatingAcknowledgementsDoesNotChangeReadiness(t *testing.T) {
	t.Parallel()
	r, now := rand.New(rand.NewPCG(3, 4)), time.Now()
	at := func() revision.Revision {
		return revision.Revision{Epoch: 1, Term: r.Uint64N(2), Index: r.Uint64N(3)}
	}
	ago := func() time.Time { return oneOf(r, time.Time{}, now, now.Add(-time.Hour)) }

	for range 5000 {
		f := keyring.PromoteFacts{Now: now, ListeningSince: ago(), Force: r.IntN(4) == 0}
		for range r.IntN(6) {
			f.Acks = append(f.Acks, keyring.Ack{Revision: at(), ReportedAt: ago(), BehindSince: ago()})
		}

		distinct, change := f.Distinct(), at()
		if keyring.InForce(change, f).Ready != keyring.InForce(change, distinct).Ready {
			t.Fatalf("InForce(%v).Ready differs between the original and the deduplicated facts, want the same; facts: %+v",
				change, f)
		}

		f.Acks = slices.Repeat(f.Acks, 3)
		if len(f.Distinct().Acks) != len(distinct.Acks) {
			t.Fatalf("Distinct keeps duplicate acknowledgements, want them removed; facts: %+v", f)
		}
	}
}
