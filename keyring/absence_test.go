package keyring_test

import (
	"crypto/ed25519"
	"crypto/x509"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestOnlyKeysForPrivateNodesAllowExtendedLeaveAfter(t *testing.T) {
	t.Parallel()
	public, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	for _, tc := range []struct {
		private        bool
		after          time.Duration
		issued, allows bool
	}{
		{true, keyring.MaxLeaveAfter, true, false},
		{true, keyring.MaxLeaveAfter + 1, true, true},
		{true, keyring.MaxAbsence, true, true},
		{true, keyring.MaxAbsence + 1, false, false},
		{false, keyring.MaxAbsence, false, false},
	} {
		k, err := keyring.IssueKey(keyring.KeyRequest{PublicKey: public, Name: "plant", Now: now, By: "admin/ana",
			Grants: []keyring.Role{keyring.RoleProxy}, Regions: []string{"plant"}, RouteSelector: "plant-*",
			Private: tc.private, LeaveAfter: tc.after})
		if (err == nil) != tc.issued || k.AllowsAbsence() != tc.allows {
			t.Errorf("case %+v: AllowsAbsence = %t, IssueKey error = %v; want the case's issued and allows values",
				tc, k.AllowsAbsence(), err)
		}
	}
}

func TestStaleViewVerifiesControlNodeCertificateFromLaterCA(t *testing.T) {
	t.Parallel()
	as := newAuthorities(t)
	as.rotate()
	staleAuthorities := maps.Clone(as.known) // in the stale view, the first CA is retired and the second is active
	as.rotate()
	as.rotate()
	as.take(keyring.PruneAuthority(as.known, as.order[1]))
	delete(as.known, as.order[1])
	as.rotate()

	retired, seen, last := as.order[0], as.order[1], as.order[4]
	succession, leaf := as.known[last].Succession, as.leaf(last)
	if _, known := staleAuthorities[last]; known || len(succession) != 4*96 {
		t.Fatalf("succession length = %d bytes, want 4 steps of 96 bytes, for a CA that the stale view lacks",
			len(succession))
	}

	// An attacker who has only the retired CA's key forks the succession from that CA.
	first := *staleAuthorities[retired]
	first.State = keyring.AuthorityActive
	fork := &authorities{t, map[string]*keyring.Authority{retired: &first},
		keyring.AuthorityKeys{retired: as.keys[retired]}, nil, now}
	fork.rotate()
	other := newAuthorities(t)
	other.rotate()
	damaged := slices.Clone(succession)
	damaged[2*96+40] ^= 1

	control := func(id string, state keyring.NodeState, since time.Time) *keyring.Node {
		return &keyring.Node{ID: id, Roles: []keyring.Role{keyring.RoleControl}, State: state, StateSince: since,
			PublicKey: leaf.PublicKey.(ed25519.PublicKey)}
	}
	seenCreatedAt := staleAuthorities[seen].CreatedAt

	for name, tc := range map[string]struct {
		leaf       *x509.Certificate
		succession []byte
		node       *keyring.Node // a node record in the stale view
		later      time.Duration
		want       bool
	}{
		"after three rotations":        {leaf: leaf, succession: succession, want: true},
		"without a rotation":           {leaf: ca{*staleAuthorities[seen], as.keys[seen]}.node(t, "n-1", true), succession: staleAuthorities[seen].Succession, want: true},
		"without the succession":       {leaf: leaf},
		"a damaged step":               {leaf: leaf, succession: damaged},
		"half a step":                  {leaf: leaf, succession: succession[1:]},
		"too many steps":               {leaf: leaf, succession: slices.Repeat(succession, keyring.MaxSuccessions)},
		"a CA that was replaced":       {leaf: as.leaf(as.order[3]), succession: succession},
		"the retired CA":               {leaf: as.leaf(retired)},
		"a successor of that":          {leaf: fork.leaf(fork.order[0]), succession: fork.known[fork.order[0]].Succession},
		"another mesh":                 {leaf: other.leaf(other.order[1]), succession: other.known[other.order[1]].Succession},
		"a proxy":                      {leaf: ca{*as.known[last], as.keys[last]}.node(t, "n-1", false), succession: succession},
		"an expired certificate":       {leaf: leaf, succession: succession, later: 2 * keyring.NodeCertLife},
		"a node that has left":         {leaf: leaf, succession: succession, node: control("n-1", keyring.NodeLeft, now)},
		"a revoked node had the CA":    {leaf: leaf, succession: succession, node: control("n-2", keyring.NodeRevoked, seenCreatedAt)},
		"a quarantined node had it":    {leaf: leaf, succession: succession, node: control("n-2", keyring.NodeQuarantined, seenCreatedAt)},
		"it was revoked before":        {leaf: leaf, succession: succession, node: control("n-2", keyring.NodeRevoked, now), want: true},
		"another one has left orderly": {leaf: leaf, succession: succession, node: control("n-2", keyring.NodeLeft, seenCreatedAt), want: true},
	} {
		contents := keyring.Contents{Mesh: keyring.Mesh{TrustDomain: domain}, Authorities: staleAuthorities}
		if tc.node != nil {
			contents.Nodes = map[string]*keyring.Node{tc.node.ID: tc.node}
		}

		view := keyring.NewSnapshot(revision.Revision{}, contents)
		if err := view.VerifyLaterControlNode(tc.leaf, tc.succession, now.Add(tc.later)); (err == nil) != tc.want {
			t.Errorf("%s: VerifyLaterControlNode: got error %v, want accepted = %v", name, err, tc.want)
		}
	}
}

func TestCASuccessionChainKeepsOnlyNewestRotations(t *testing.T) {
	t.Parallel()
	as := newAuthorities(t)
	view := keyring.NewSnapshot(revision.Revision{},
		keyring.Contents{Mesh: keyring.Mesh{TrustDomain: domain}, Authorities: maps.Clone(as.known)})

	for i := 1; i <= keyring.MaxSuccessions+1; i++ {
		as.rotate()
		as.take(keyring.PruneAuthority(as.known, as.order[i-1]))
		delete(as.known, as.order[i-1])

		if last := as.order[i]; i >= keyring.MaxSuccessions {
			err := view.VerifyLaterControlNode(as.leaf(last), as.known[last].Succession, now)
			if (err == nil) != (i == keyring.MaxSuccessions) || len(as.known[last].Succession) != 96*keyring.MaxSuccessions {
				t.Errorf("after %d rotations: succession = %d bytes, verification error = %v; want MaxSuccessions steps, and success only up to MaxSuccessions rotations",
					i, len(as.known[last].Succession), err)
			}
		}
	}
}

func FuzzSuccession(f *testing.F) {
	as, other := newAuthorities(f), newAuthorities(f)
	view := keyring.NewSnapshot(revision.Revision{},
		keyring.Contents{Mesh: keyring.Mesh{TrustDomain: domain}, Authorities: maps.Clone(as.known)})

	as.rotate()
	other.rotate()
	f.Add(as.known[as.order[1]].Succession)
	f.Add(other.known[other.order[1]].Succession)
	leaf := other.leaf(other.order[1])

	f.Fuzz(func(t *testing.T, succession []byte) {
		if view.VerifyLaterControlNode(leaf, succession, now) == nil {
			t.Error("VerifyLaterControlNode accepted a control node of another mesh, want an error")
		}
		if _, err := view.VerifyLaterNode(leaf, succession); err == nil {
			t.Error("VerifyLaterNode accepted a node of another mesh, want an error")
		}
	})
}
