package keyring_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/iapmesh/iapmesh/keyring"
)

// After any sequence of operations, a revoked key stays revoked, its uses never exceed the maximum, and
// every state transition is one that docs/contributing/protocols.md lists.
func TestKeyInvariantsUnderRandomOperations(t *testing.T) {
	t.Parallel()
	allowed := map[keyring.KeyState][]keyring.KeyState{
		// Activating or resuming a key that is already expired or used up goes directly to that state.
		keyring.KeyPending: {keyring.KeyActive, keyring.KeyExpired, keyring.KeyExhausted, keyring.KeyRevoked},
		keyring.KeyActive: {keyring.KeySuspended, keyring.KeyExhausted, keyring.KeyExpired, keyring.KeyRetiring,
			keyring.KeyRetired, keyring.KeyRevoked},
		keyring.KeySuspended: {keyring.KeyActive, keyring.KeyExpired, keyring.KeyExhausted, keyring.KeyRevoked},
		keyring.KeyExhausted: {keyring.KeyActive, keyring.KeyExpired, keyring.KeyRetiring, keyring.KeyRetired,
			keyring.KeyRevoked},
		keyring.KeyExpired:  {keyring.KeyRetiring, keyring.KeyRetired, keyring.KeyRevoked},
		keyring.KeyRetiring: {keyring.KeyRetired, keyring.KeyRevoked},
		keyring.KeyRetired:  {keyring.KeyRevoked},
		keyring.KeyRevoked:  {},
	}

	rapid.Check(t, func(rt *rapid.T) {
		at := now
		maxUses := rapid.Uint32Range(0, 4).Draw(rt, "max uses")
		k := issued(t, func(r *keyring.KeyRequest) {
			r.MaxUses, r.Pending, r.NeedsApproval = &maxUses, rapid.Bool().Draw(rt, "pending"), rapid.Bool().Draw(rt,
				"needs approval")
		})
		first, before := k, k
		var joined []string

		step := func(do func() (keyring.Key, error)) func(*rapid.T) {
			return func(*rapid.T) {
				before = k
				if after, err := do(); err == nil {
					k = after
				} else if after.State != before.State || after.Uses != before.Uses {
					rt.Fatalf("a failed operation (%v) changed the key's state or uses: state was %s, is %s; want no change",
						err, before.State, after.State)
				}
			}
		}

		rt.Repeat(map[string]func(*rapid.T){
			"time passes": func(rt *rapid.T) {
				at = at.Add(time.Duration(rapid.IntRange(0, 20).Draw(rt, "hours")) * time.Hour)
			},
			"join": step(func() (keyring.Key, error) {
				node := fmt.Sprint("n-", len(joined))
				after, err := keyring.AdmitJoin(k, joinFacts(func(f *keyring.JoinFacts) { f.Now, f.Node = at, node }))
				if err == nil {
					joined = append(joined, node)
					if before.State != keyring.KeyActive && before.State != keyring.KeyRetiring {
						rt.Fatalf("a key in state %s admitted a node, want only active and retiring keys to admit nodes", before.State)
					}
				}
				return after, err
			}),
			"unconfirmed": step(func() (keyring.Key, error) {
				if len(joined) == 0 {
					return k, nil
				}
				node := joined[0]
				joined = joined[1:]
				return keyring.ReturnUse(k, node, at), nil
			}),
			"activate": step(func() (keyring.Key, error) { return keyring.ActivateKey(k, at) }),
			"approve": step(func() (keyring.Key, error) {
				after, _, err := keyring.ApproveKey(k,
					keyring.ApproveRequest{By: rapid.SampledFrom([]string{"ana", "ben"}).Draw(rt, "by"), Now: at})
				return after, err
			}),
			"suspend": step(func() (keyring.Key, error) { return keyring.SuspendKey(k, "") }),
			"resume":  step(func() (keyring.Key, error) { return keyring.ResumeKey(k, nil, at) }),
			"sweep":   step(func() (keyring.Key, error) { after, _ := keyring.SweepKey(k, at); return after, nil }),
			"rotate": step(func() (keyring.Key, error) {
				grace := time.Duration(rapid.IntRange(0, 30).Draw(rt, "grace")) * time.Hour
				after, _, err := keyring.RotateKey(k, keyring.RotateRequest{SuccessorPublicKey: public("next"),
					Grace: grace, Now: at})
				return after, err
			}),
			"revoke": step(func() (keyring.Key, error) {
				cascade := rapid.SampledFrom([]keyring.Cascade{keyring.CascadeKeep, keyring.CascadeQuarantine,
					keyring.CascadeKill}).Draw(rt, "cascade")
				after, _, err := keyring.RevokeKey(k, nil, keyring.RevokeRequest{Cascade: cascade, Now: at})
				return after, err
			}),
			"": func(rt *rapid.T) {
				if k.State != before.State && !slices.Contains(allowed[before.State], k.State) {
					rt.Fatalf("key moved from %s to %s, which is not an allowed transition", before.State, k.State)
				}
				if k.MaxUses != 0 && k.Uses > k.MaxUses {
					rt.Fatalf("key uses = %d, want at most %d", k.Uses, k.MaxUses)
				}
				if len(joined) != int(k.Uses) {
					rt.Fatalf("key uses = %d, want %d, one for each join", k.Uses, len(joined))
				}
				if k.NeedsApproval && k.State != keyring.KeyPending && k.State != keyring.KeyRevoked &&
					k.ApprovedBy != "ben" {
					rt.Fatalf("key that needs approval is %s with ApprovedBy = %q, want approval by ben because ana requested it",
						k.State, k.ApprovedBy)
				}
				if k.ID != first.ID || k.MaxUses != first.MaxUses || k.ExpiresAt != first.ExpiresAt {
					rt.Fatal("the key's ID, MaxUses or ExpiresAt changed, want them constant")
				}
			},
		})
	})
}

// After any sequence of operations, a revoked node stays revoked, a node that has left never returns, and
// the node's provisioning key never changes. Only an operator's release or a revocation ends a quarantine.
func TestNodeInvariantsUnderRandomOperations(t *testing.T) {
	t.Parallel()
	from, to, err := keyring.RotateKey(issued(t, nil),
		keyring.RotateRequest{SuccessorPublicKey: public("next"), Grace: time.Hour, Now: now})
	if err != nil {
		t.Fatal(err)
	}

	rapid.Check(t, func(rt *rapid.T) {
		at := now
		n := enrolled(t, from, "a")
		before, released := n, false
		step := func(do func() (keyring.Node, error)) func(*rapid.T) {
			return func(*rapid.T) {
				before, released = n, false
				if after, err := do(); err == nil {
					n = after
				}
			}
		}

		rt.Repeat(map[string]func(*rapid.T){
			"time passes": func(rt *rapid.T) {
				at = at.Add(time.Duration(rapid.IntRange(0, 48).Draw(rt, "hours")) * time.Hour)
			},
			"confirm": step(func() (keyring.Node, error) { return keyring.ConfirmNode(n, at) }),
			"recover": step(func() (keyring.Node, error) {
				after, _ := keyring.RecoverNode(n, at)
				return after,
					nil
			}),
			"depart":     step(func() (keyring.Node, error) { return keyring.MarkNodeLeft(n, "", at) }),
			"quarantine": step(func() (keyring.Node, error) { return keyring.QuarantineNode(n, "", at) }),
			"release": step(func() (keyring.Node, error) {
				after, err := keyring.ReleaseNode(n, at)
				released = err == nil
				return after, err
			}),
			"revoke": step(func() (keyring.Node, error) { return keyring.RevokeNode(n, "", at) }),
			"rotate": step(func() (keyring.Node, error) {
				after,
					_ := keyring.FollowRotation(n, &from, &to)
				return after, nil
			}),
			"rebind": step(func() (keyring.Node, error) { return keyring.RebindNode(n, to, 0) }),
			"sweep": step(func() (keyring.Node, error) {
				after, _, _ := keyring.SweepNode(n, now, at)
				return after,
					nil
			}),
			"key revoked": step(func() (keyring.Node, error) {
				_, changed, err := keyring.RevokeKey(from, []*keyring.Node{&n},
					keyring.RevokeRequest{Cascade: keyring.CascadeQuarantine, Now: at})
				if len(changed) == 0 {
					return n, err
				}
				return changed[0], err
			}),
			"": func(rt *rapid.T) {
				switch moved := n.State != before.State; {
				case moved && before.State == keyring.NodeRevoked:
					rt.Fatalf("revoked node became %s, want it to stay revoked", n.State)
				case moved && before.State == keyring.NodeLeft && n.State != keyring.NodeRevoked:
					rt.Fatalf("departed node became %s, want it to stay left or be revoked", n.State)
				case moved && before.State == keyring.NodeQuarantined && n.State != keyring.NodeRevoked && !released:
					rt.Fatalf("quarantined node became %s without a release, want it to stay quarantined or be revoked", n.State)
				}
				if n.ProvisioningKey != from.ID {
					rt.Fatal("the node's ProvisioningKey changed, want it constant")
				}
			},
		})
	})
}

// After any sequence of operations, a node has at most one active and one announced session key, and a
// revoked session key stays revoked.
func TestSessionKeyInvariantsUnderRandomOperations(t *testing.T) {
	t.Parallel()
	n := withNodeState(enrolled(t, issued(t, nil), "a"), keyring.NodeActive)
	rapid.Check(t, func(rt *rapid.T) {
		at := now
		keys := map[string]*keyring.SigningKey{}
		revoked := map[string]bool{}

		pick := func(rt *rapid.T) *keyring.SigningKey {
			return keys[keyring.SigningKID(keyring.SigningSession,
				public(fmt.Sprint("s", rapid.IntRange(0, 4).Draw(rt, "key"))))]
		}
		onRandomKey := func(do func(k keyring.SigningKey) ([]keyring.SigningKey, error)) func(*rapid.T) {
			return func(rt *rapid.T) {
				k := pick(rt)
				if k == nil {
					return
				}
				changed, err := do(*k)
				if err != nil {
					return
				}
				for _, c := range changed {
					keys[c.KID] = &c
				}
			}
		}
		asKeySlice := func(k keyring.SigningKey, err error) ([]keyring.SigningKey, error) {
			return []keyring.SigningKey{k}, err
		}

		rt.Repeat(map[string]func(*rapid.T){
			"announce": func(rt *rapid.T) {
				k, err := keyring.AnnounceSessionKey(n, public(fmt.Sprint("s", rapid.IntRange(0, 4).Draw(rt, "key"))),
					keys, at)
				if err == nil {
					keys[k.KID] = &k
				}
			},
			"time passes": func(*rapid.T) { at = at.Add(40 * time.Minute) },
			"promote": onRandomKey(func(k keyring.SigningKey) ([]keyring.SigningKey, error) {
				return keyring.Promote(k,
					keys, at)
			}),
			"stop": onRandomKey(func(k keyring.SigningKey) ([]keyring.SigningKey, error) {
				return asKeySlice(keyring.StopSigning(k,
					at))
			}),
			"sweep": onRandomKey(func(k keyring.SigningKey) ([]keyring.SigningKey, error) {
				after, _ := keyring.SweepSigningKey(k, k.StateSince, at)
				return asKeySlice(after, nil)
			}),
			"destroy": onRandomKey(
				func(k keyring.SigningKey) ([]keyring.SigningKey, error) {
					return asKeySlice(keyring.DestroySigningKey(k,
						at))
				}),
			"revoke": onRandomKey(func(k keyring.SigningKey) ([]keyring.SigningKey, error) {
				after, err := keyring.RevokeSigningKey(k, "", at)
				if err == nil {
					revoked[k.KID] = true
				}
				return asKeySlice(after, err)
			}),
			"": func(rt *rapid.T) {
				count := map[keyring.SigningState]int{}
				for _, k := range keys {
					count[k.State]++
					if revoked[k.KID] && k.State != keyring.SigningRevoked {
						rt.Fatalf("revoked session key became %s, want it to stay revoked", k.State)
					}
				}
				if count[keyring.SigningActive] > 1 || count[keyring.SigningAnnounced] > 1 {
					rt.Fatalf("node has %d active and %d announced session keys, want at most one of each",
						count[keyring.SigningActive], count[keyring.SigningAnnounced])
				}
			},
		})
	})
}
