package keyring_test

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

// ringKey returns a 32-byte gossip key that repeats one letter, so that tests can write a ring as a string.
func ringKey(letter byte) []byte { return bytes.Repeat([]byte{letter}, 32) }

func ringOf(letters string) (keys [][]byte) {
	for _, l := range []byte(letters) {
		keys = append(keys, ringKey(l))
	}
	return keys
}

func lettersOf(keys [][]byte) string {
	var out strings.Builder
	for _, k := range keys {
		out.WriteByte(k[0])
	}
	return out.String()
}

func TestGossipKeyRotationInstallsUsesThenRemovesKeys(t *testing.T) {
	t.Parallel()
	begin := func(r keyring.GossipRing, keys [][]byte) (keyring.GossipRing, [][]byte, error) {
		return keyring.BeginRing(r, keys, ringKey('z'), now)
	}
	advance := func(r keyring.GossipRing, keys [][]byte) (keyring.GossipRing, [][]byte, error) {
		return keyring.AdvanceRing(r, keys, now)
	}

	for name, tc := range map[string]struct {
		step      func(keyring.GossipRing, [][]byte) (keyring.GossipRing, [][]byte, error)
		phase     keyring.RingPhase
		keys      string
		wantPhase keyring.RingPhase
		wantKeys  string
	}{
		"begin":                                {begin, keyring.RingStable, "a", keyring.RingInstall, "az"},
		"begin, of a mesh without a record":    {begin, "", "a", keyring.RingInstall, "az"},
		"use":                                  {advance, keyring.RingInstall, "ab", keyring.RingUse, "ba"},
		"remove":                               {advance, keyring.RingUse, "ba", keyring.RingStable, "b"},
		"another during install":               {begin, keyring.RingInstall, "ab", keyring.RingInstall, "az"},
		"another during use":                   {begin, keyring.RingUse, "ba", keyring.RingInstall, "baz"},
		"use of three":                         {advance, keyring.RingInstall, "bac", keyring.RingUse, "cba"},
		"another during install of three":      {begin, keyring.RingInstall, "bac", keyring.RingInstall, "baz"},
		"another during use of three":          {begin, keyring.RingUse, "cba", keyring.RingInstall, "cbz"},
		"remove of three":                      {advance, keyring.RingUse, "cba", keyring.RingStable, "c"},
		"begin from a ring that lost its keys": {begin, keyring.RingUse, "b", keyring.RingInstall, "bz"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, keys, err := tc.step(keyring.GossipRing{Phase: tc.phase}, ringOf(tc.keys))
			if err != nil || r.Phase != tc.wantPhase || lettersOf(keys) != tc.wantKeys || r.Since != now {
				t.Errorf("ring = %+v with keys %q, error %v; want phase %v with keys %q, starting now",
					r, lettersOf(keys), err, tc.wantPhase, tc.wantKeys)
			}
			if again, err := keyring.ParseRing(slices.Concat(keys...)); err != nil || lettersOf(again) != tc.wantKeys {
				t.Errorf("ParseRing of the serialized ring = %q, %v; want %q", lettersOf(again), err, tc.wantKeys)
			}
		})
	}

	for name, err := range map[string]error{
		"nothing to advance":    ringStepError(advance(keyring.GossipRing{Phase: keyring.RingStable}, ringOf("a"))),
		"no record":             ringStepError(advance(keyring.GossipRing{}, ringOf("a"))),
		"nothing was installed": ringStepError(advance(keyring.GossipRing{Phase: keyring.RingInstall}, ringOf("a"))),
		"no keys":               ringStepError(begin(keyring.GossipRing{}, nil)),
		"a key that is there":   ringStepError(begin(keyring.GossipRing{}, ringOf("z"))),
		"a short key":           ringStepError(keyring.BeginRing(keyring.GossipRing{}, ringOf("a"), []byte("short"), now)),
	} {
		if err == nil {
			t.Errorf("%s: the rotation step succeeded, want an error", name)
		}
	}

	for _, n := range []int{0, 1, 31, 33, 4 * 32} {
		if _, err := keyring.ParseRing(make([]byte, n)); !fault.Is(err, fault.Internal) {
			t.Errorf("ParseRing of %d bytes: got error %v, want Internal", n, err)
		}
	}
}

func ringStepError[A, B any](_ A, _ B, err error) error { return err }

// Each node adopts a new ring at its own pace, each rotation step waits for all nodes, and a new rotation
// may begin at any moment. In every such sequence, any two nodes must be able to decrypt each other's
// gossip, and no key that was known before a rotation may remain in use after it.
func TestNodesCanGossipThroughoutRingRotation(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		const nodes = 4
		ring, keys := keyring.NewRing(now), ringOf("a")
		nodeKeys := make([][][]byte, nodes)
		for i := range nodeKeys {
			nodeKeys[i] = keys
		}
		behind := make([]bool, nodes)
		next := byte('a')
		known := map[string]bool{} // keys that were in the ring when a rotation began

		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			node := rapid.IntRange(0, nodes-1).Draw(t, "node")
			switch rapid.SampledFrom([]string{"view", "view", "view", "advance", "begin"}).Draw(t, "step") {
			case "view":
				nodeKeys[node], behind[node] = keys, false
			case "advance":
				if ring.Phase == keyring.RingStable || slices.Contains(behind, true) {
					continue
				}
				var err error
				if ring, keys, err = keyring.AdvanceRing(ring, keys, now); err != nil {
					t.Fatal(err)
				}
				behind = []bool{true, true, true, true}
			case "begin":
				if next++; next > 'z' {
					return
				}
				for _, k := range keys {
					known[lettersOf([][]byte{k})] = true
				}
				var err error
				if ring, keys, err = keyring.BeginRing(ring, keys, ringKey(next), now); err != nil {
					t.Fatal(err)
				}
				behind = []bool{true, true, true, true}
			}

			for i := range nodeKeys {
				for j := range nodeKeys {
					if !slices.ContainsFunc(nodeKeys[j], func(k []byte) bool { return bytes.Equal(k, nodeKeys[i][0]) }) {
						t.Fatalf("in phase %s, node %d encrypts with key %q, which is missing from the ring of node %d (%q)",
							ring.Phase, i, lettersOf(nodeKeys[i][:1]), j, lettersOf(nodeKeys[j]))
					}
				}
			}

			if ring.Phase == keyring.RingStable && len(keys) == 1 && known[lettersOf(keys)] {
				t.Fatalf("the ring is stable with key %q, which was known before the rotation; want a new key", lettersOf(keys))
			}
		}
	})
}

func TestGossipKeyRotationWaitsOnlyForLiveNodes(t *testing.T) {
	t.Parallel()
	at := revision.Revision{Epoch: 1, Index: 9}
	acks := []keyring.Ack{{Node: "a", Revision: at, ReportedAt: now},
		{Node: "b", Revision: revision.Revision{Epoch: 1, Index: 8}, ReportedAt: now.Add(-time.Minute)}}

	for phase, ready := range map[keyring.RingPhase]bool{keyring.RingInstall: true, keyring.RingUse: true,
		keyring.RingStable: false, "": false, "else": false} {
		got := keyring.ReadyToAdvance(keyring.GossipRing{Phase: phase, Revision: at},
			keyring.PromoteFacts{Now: now, ListeningSince: now.Add(-time.Hour), Acks: acks})
		if got.Ready != ready || !slices.Equal(got.Behind, []string{"b"}) {
			t.Errorf("phase %q: ReadyToAdvance = %+v, want Ready = %v and node b behind", phase, got, ready)
		}
	}

	acks[1].ReportedAt = now
	if got := keyring.ReadyToAdvance(keyring.GossipRing{Phase: keyring.RingUse, Revision: at},
		keyring.PromoteFacts{Now: now, ListeningSince: now.Add(-time.Hour), Acks: acks}); got.Ready ||
		!slices.Equal(got.Waiting, []string{"b"}) {
		t.Errorf("ReadyToAdvance while a live node is behind = %+v, want not ready and waiting for node b", got)
	}
}

func FuzzParseRing(f *testing.F) {
	f.Add([]byte{})
	f.Add(ringKey('a'))
	f.Add(slices.Concat(ringOf("abc")...))
	f.Add(ringKey('a')[:31])

	f.Fuzz(func(t *testing.T, secret []byte) {
		keys, err := keyring.ParseRing(secret)
		if err != nil {
			return
		}
		if len(keys) == 0 || len(keys) > 3 || !bytes.Equal(slices.Concat(keys...), secret) {
			t.Errorf("ParseRing returned %d keys from %d bytes, want 1 to 3 keys that concatenate to the input",
				len(keys), len(secret))
		}
	})
}
