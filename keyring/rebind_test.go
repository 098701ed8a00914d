package keyring_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

// pairOfKeys returns a key and its successor. Both admit at most two active proxies, in eu-west and
// us-east, for tag:team=web, from 10.0.0.0/8.
func pairOfKeys(t *testing.T) (from, to keyring.Key) {
	t.Helper()
	from = issued(t, func(r *keyring.KeyRequest) {
		r.RouteSelector, r.Regions, r.MaxActive = "tag:team=web", []string{"eu-west", "us-east"}, 2
		r.SourceCIDRs = []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}
	})

	from, to, err := keyring.RotateKey(from, keyring.RotateRequest{SuccessorPublicKey: public("next"),
		Grace: time.Hour, Now: now})
	if err != nil {
		t.Fatal(err)
	}
	return from, to
}

func TestRebindNodeMovesOnlyEligibleNodeToEligibleKey(t *testing.T) {
	t.Parallel()
	from, to := pairOfKeys(t)
	node := withNodeState(enrolled(t, from, "a"), keyring.NodeActive)
	successorWith := func(change func(*keyring.Key)) keyring.Key { k := to; change(&k); return k }
	moved := node
	moved.BoundKey = to.ID

	for name, tc := range map[string]struct {
		node     keyring.Node
		to       keyring.Key
		active   int        // number of other active nodes bound to the key
		kind     fault.Kind // fault.Internal means that the rebind succeeds
		wantText string
	}{
		"active":         {node, to, 1, fault.Internal, ""},
		"expired":        {withNodeState(node, keyring.NodeExpired), to, 1, fault.Internal, ""},
		"quarantined":    {withNodeState(node, keyring.NodeQuarantined), to, 1, fault.Internal, ""},
		"left":           {withNodeState(node, keyring.NodeLeft), to, 1, fault.Conflict, "left"},
		"revoked":        {withNodeState(node, keyring.NodeRevoked), to, 1, fault.Conflict, "revoked"},
		"to its own key": {moved, to, 1, fault.Conflict, "already"},
		"to a suspended key": {node, successorWith(func(k *keyring.Key) { k.State = keyring.KeySuspended }), 1, fault.Denied,
			"suspended"},
		"to a revoked key": {node, successorWith(func(k *keyring.Key) { k.State = keyring.KeyRevoked }), 1, fault.Denied,
			"revoked"},
		"to a used-up key": {node, successorWith(func(k *keyring.Key) { k.State = keyring.KeyExhausted }), 1, fault.Denied,
			"active key"},
		"to more routes": {node, successorWith(func(k *keyring.Key) { k.RouteSelector = "" }), 1, fault.Denied,
			"route_selector"},
		"to another region": {node, successorWith(func(k *keyring.Key) { k.Regions = []string{"ap-south"} }),
			1, fault.Denied, "regions"},
		"to fewer roles": {node, successorWith(
			func(k *keyring.Key) { k.Grants = []keyring.Role{keyring.RoleAggregator} }), 1, fault.Denied, "grants"},
		"beyond max_active": {node, to, 2, fault.Exhausted, "max_active"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			after, err := keyring.RebindNode(tc.node, tc.to, tc.active)
			if tc.kind != fault.Internal {
				wantRefusal(t, err, tc.kind, tc.wantText)
				if after.BoundKey != tc.node.BoundKey {
					t.Errorf("after the rejected rebind, BoundKey = %s, want %v", after.BoundKey, tc.node.BoundKey)
				}
				return
			}

			if err != nil || after.BoundKey != to.ID || after.ProvisioningKey != from.ID ||
				after.State != tc.node.State {
				t.Errorf("RebindNode: BoundKey %s, ProvisioningKey %s, state %s, error %v; want the node bound to the successor and otherwise unchanged",
					after.BoundKey, after.ProvisioningKey, after.State, err)
			}
		})
	}
}

func TestNodeIsReboundToSuccessorKeyAfterRotation(t *testing.T) {
	t.Parallel()
	from, to := pairOfKeys(t)
	node := withNodeState(enrolled(t, from, "a"), keyring.NodeActive)
	state := func(k keyring.Key, s keyring.KeyState) *keyring.Key { k.State = s; return &k }
	unrelatedKey := to
	unrelatedKey.ID, unrelatedKey.Predecessor = "stranger", ""
	nodeOfOtherKey := node
	nodeOfOtherKey.BoundKey = "stranger"

	for name, tc := range map[string]struct {
		node     keyring.Node
		from, to *keyring.Key
		want     bool
	}{
		"an active node":                   {node, &from, &to, true},
		"an expired node":                  {withNodeState(node, keyring.NodeExpired), &from, &to, true},
		"to a used-up successor":           {node, &from, state(to, keyring.KeyExhausted), true},
		"to an expired successor":          {node, &from, state(to, keyring.KeyExpired), true},
		"to a successor that was rotated":  {node, &from, state(to, keyring.KeyRetired), true},
		"to a successor awaiting approval": {node, &from, state(to, keyring.KeyPending), false},
		"to a suspended successor":         {node, &from, state(to, keyring.KeySuspended), false},
		"to a revoked successor":           {node, &from, state(to, keyring.KeyRevoked), false},
		"from a revoked key":               {node, state(from, keyring.KeyRevoked), &to, false},
		"to a key that is no successor":    {node, &from, &unrelatedKey, false},
		"no successor":                     {node, &from, nil, false},
		"no key":                           {node, nil, &to, false},
		"a node of another key":            {nodeOfOtherKey, &from, &to, false},
		"a quarantined node":               {withNodeState(node, keyring.NodeQuarantined), &from, &to, false},
		"a revoked node":                   {withNodeState(node, keyring.NodeRevoked), &from, &to, false},
	} {
		after, moved := keyring.FollowRotation(tc.node, tc.from, tc.to)
		if moved != tc.want || (after.BoundKey == to.ID) != tc.want {
			t.Errorf("%s: FollowRotation = %t with BoundKey %s, want moved to the successor = %v",
				name, moved, after.BoundKey, tc.want)
		}
	}
}

func TestNodeAddressOutsideKeySourceCIDRsIsRejected(t *testing.T) {
	t.Parallel()
	key, _ := pairOfKeys(t)
	unrestrictedKey := issued(t, nil)
	s := keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Keys: map[string]*keyring.Key{key.ID: &key}})
	bound := withNodeState(enrolled(t, key, "a"), keyring.NodeActive)

	for name, tc := range map[string]struct {
		s        *keyring.Snapshot
		node     keyring.Node
		source   netip.Addr
		wantText string // empty if the source is allowed
	}{
		"inside":            {s, bound, netip.MustParseAddr("10.9.9.9"), ""},
		"inside, as mapped": {s, bound, netip.MustParseAddr("::ffff:10.9.9.9"), ""},
		"outside":           {s, bound, netip.MustParseAddr("192.0.2.1"), "source_cidrs"},
		"from nowhere":      {s, bound, netip.Addr{}, "source_cidrs"},
		"its key is not there": {keyring.NewSnapshot(revision.Revision{}, keyring.Contents{}),
			bound, netip.MustParseAddr("10.9.9.9"), "does not exist"},
		"a key without sources": {keyring.NewSnapshot(revision.Revision{},
			keyring.Contents{Keys: map[string]*keyring.Key{unrestrictedKey.ID: &unrestrictedKey}}), enrolled(t, unrestrictedKey, "b"),
			netip.MustParseAddr("192.0.2.1"), ""},
	} {
		err := tc.s.AdmitsSource(&tc.node, tc.source)
		if tc.wantText == "" && err != nil {
			t.Errorf("%s: AdmitsSource returned error %v, want nil", name, err)
		}
		if tc.wantText != "" {
			wantRefusal(t, err, fault.Denied, tc.wantText)
		}
	}
}
