package keyring_test

import (
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

// meshRecords holds the replicated records of a mesh, with helpers that change them step by step.
type meshRecords struct{ keyring.Contents }

func newMeshRecords() *meshRecords {
	h := &meshRecords{keyring.Contents{
		Mesh: keyring.Mesh{ID: "m-1"}, Keys: map[string]*keyring.Key{}, Nodes: map[string]*keyring.Node{},
		Admins:      map[string]*keyring.Admin{},
		SigningKeys: map[string]*keyring.SigningKey{},
		Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSession: {},
			keyring.RevokeSubject: {}},
	}}
	h.admin("u-root", time.Time{})
	return h
}

func (h *meshRecords) admin(id string, revoked time.Time) {
	h.Admins[id] = &keyring.Admin{ID: id, Name: id, ExpiresAt: now.Add(keyring.AdminLife), RevokedAt: revoked}
}

func (h *meshRecords) key(id string, s keyring.KeyState) {
	h.Keys[id] = &keyring.Key{ID: id, State: s, ExpiresAt: now.Add(time.Hour)}
}

func (h *meshRecords) node(id string, s keyring.NodeState, roles ...keyring.Role) {
	h.Nodes[id] = &keyring.Node{ID: id, State: s, Roles: roles}
}

func (h *meshRecords) session(kid, node string, s keyring.SigningState) {
	h.SigningKeys[kid] = &keyring.SigningKey{KID: kid, Kind: keyring.SigningSession, Node: node, State: s}
}

func (h *meshRecords) revoke(kind keyring.RevocationKind, value string, block bool) {
	r := keyring.Revocation{Kind: kind, Value: value, Block: block, At: now}
	if !block {
		r.ExpiresAt = now.Add(keyring.MaxSession)
	}
	h.Revocations[kind][value] = &r
}

// clone copies the records, as a snapshot does.
func (h *meshRecords) clone() *keyring.Contents {
	c := h.Contents
	c.Keys, c.Nodes, c.Admins, c.SigningKeys = cloneRecordMap(c.Keys), cloneRecordMap(c.Nodes), cloneRecordMap(c.Admins),
		cloneRecordMap(c.SigningKeys)
	c.Revocations = map[keyring.RevocationKind]map[string]*keyring.Revocation{}
	for kind, values := range h.Revocations {
		c.Revocations[kind] = cloneRecordMap(values)
	}
	return &c
}

func cloneRecordMap[V any](m map[string]*V) map[string]*V {
	out := make(map[string]*V, len(m))
	for id, v := range m {
		fresh := *v
		out[id] = &fresh
	}
	return out
}

func restoration(kept ...string) *keyring.Restoration {
	return &keyring.Restoration{Statement: keyring.RestorationStatement{Mesh: "m-1", OldEpoch: 1, NewEpoch: 2},
		By: "u-root", Kept: kept}
}

func TestPlanRestoreMergesSnapshotWithCurrentState(t *testing.T) {
	t.Parallel()
	r := restoration("n-kept")
	snapshot, present := newMeshRecords(), newMeshRecords()

	for id, states := range map[string][2]keyring.KeyState{ // state in the snapshot, then current state
		"k-active":          {keyring.KeyActive, keyring.KeyActive},
		"k-revoked-since":   {keyring.KeyActive, keyring.KeyRevoked},
		"k-revoked-before":  {keyring.KeyRevoked, keyring.KeyActive},
		"k-suspended-since": {keyring.KeyActive, keyring.KeySuspended},
		"k-resumed-since":   {keyring.KeySuspended, keyring.KeyActive},
		"k-used-up-since":   {keyring.KeyActive, keyring.KeyExhausted},
		"k-retiring-since":  {keyring.KeyActive, keyring.KeyRetiring}, "k-lost": {keyring.KeyActive, ""},
		"k-new": {"", keyring.KeyActive}, "k-new-revoked": {"", keyring.KeyRevoked},
	} {
		if states[0] != "" {
			snapshot.key(id, states[0])
		}
		if states[1] != "" {
			present.key(id, states[1])
		}
	}

	for id, states := range map[string][2]keyring.NodeState{
		"n-active": {keyring.NodeActive, keyring.NodeActive}, "n-kept": {keyring.NodeActive, keyring.NodeActive},
		"n-revoked-since":     {keyring.NodeActive, keyring.NodeRevoked},
		"n-left-since":        {keyring.NodeActive, keyring.NodeLeft},
		"n-quarantined-since": {keyring.NodeActive, keyring.NodeQuarantined},
		"n-released-since":    {keyring.NodeQuarantined, keyring.NodeActive}, "n-lost": {keyring.NodeExpired, ""},
		"n-new": {"", keyring.NodeActive},
	} {
		if states[0] != "" {
			snapshot.node(id, states[0], keyring.RoleProxy)
		}
		if states[1] != "" {
			present.node(id, states[1], keyring.RoleProxy)
		}
	}

	snapshot.admin("u-gone", time.Time{})
	present.admin("u-gone", now)
	present.admin("u-new", time.Time{})
	present.session("s-revoked", "n-active", keyring.SigningRevoked)
	snapshot.session("s-revoked", "n-active", keyring.SigningActive)
	snapshot.session("s-old", "n-active", keyring.SigningActive)
	present.session("s-mine", "n-revoked-since", keyring.SigningActive)
	present.revoke(keyring.RevokeSubject, "dev/eve", true)
	snapshot.revoke(keyring.RevokeSubject, "dev/mallory", true) // this block was lifted after the snapshot
	snapshot.revoke(keyring.RevokeSubject, "dev/eve", false)

	got := keyring.PlanRestore(keyring.RestoreFacts{Present: present.clone(), Snapshot: snapshot.clone(),
		Restoration: r, Now: now})
	keys, nodes := map[string]keyring.KeyState{}, map[string]keyring.NodeState{}
	for id, k := range got.Keys {
		keys[id] = k.State
	}
	for id, n := range got.Nodes {
		nodes[id] = n.State
	}

	wantKeys := map[string]keyring.KeyState{
		"k-active": keyring.KeySuspended, "k-revoked-since": keyring.KeyRevoked,
		"k-revoked-before": keyring.KeyRevoked, "k-suspended-since": keyring.KeySuspended,
		"k-resumed-since": keyring.KeySuspended, "k-used-up-since": keyring.KeyExhausted,
		"k-retiring-since": keyring.KeySuspended, "k-lost": keyring.KeySuspended,
		"k-new": keyring.KeySuspended, "k-new-revoked": keyring.KeyRevoked,
	}
	wantNodes := map[string]keyring.NodeState{
		"n-active": keyring.NodeQuarantined, "n-kept": keyring.NodeActive, "n-revoked-since": keyring.NodeRevoked,
		"n-left-since":        keyring.NodeLeft,
		"n-quarantined-since": keyring.NodeQuarantined, "n-released-since": keyring.NodeQuarantined,
		"n-lost": keyring.NodeQuarantined, "n-new": keyring.NodeQuarantined,
	}
	for what, diff := range map[string]string{
		"keys": cmp.Diff(wantKeys, keys), "nodes": cmp.Diff(wantNodes, nodes),
		"list": cmp.Diff(keyring.RestoreList{
			Keys: []keyring.HeldKey{{ID: "k-active", State: keyring.KeyActive},
				{ID: "k-lost", State: keyring.KeyActive}, {ID: "k-retiring-since", State: keyring.KeyRetiring}},
			Nodes: []keyring.HeldNode{{ID: "n-active", State: keyring.NodeActive},
				{ID: "n-lost", State: keyring.NodeExpired}},
			Admins: []string{"u-root"},
		}, got.List),
	} {
		if diff != "" {
			t.Errorf("%s (-want +got):\n%s", what, diff)
		}
	}

	if got.Admins["u-gone"].RevokedAt.IsZero() || got.Admins["u-new"].RevokedAt.IsZero() ||
		!got.Admins["u-root"].RevokedAt.IsZero() {
		t.Errorf("administrators = %v, want u-gone and u-new revoked and u-root not revoked", got.Admins)
	}
	if got.SigningKeys["s-revoked"].State != keyring.SigningRevoked ||
		got.SigningKeys["s-mine"].State != keyring.SigningRevoked || got.SigningKeys["s-old"] != nil {
		t.Errorf("signing keys = %v, want s-revoked and s-mine revoked and s-old absent", got.SigningKeys)
	}
	for _, who := range []string{"dev/eve", "dev/mallory"} {
		if rev := got.Revocations[keyring.RevokeSubject][who]; rev == nil || !rev.Block || !rev.ExpiresAt.IsZero() {
			t.Errorf("revocation of %s = %v, want a block that never expires", who, rev)
		}
	}

	var refused []string
	for _, d := range got.Refused {
		refused = append(refused, fmt.Sprintf("%s %s %s", d.Kind, d.Value, d.Source))
	}
	want := []string{
		"admin u-gone state", "admin u-new state", "key k-new state", "key k-revoked-since state",
		"key k-suspended-since state", "node n-left-since state",
		"node n-new state", "node n-quarantined-since state", "node n-revoked-since state", "user dev/eve state",
	}
	if diff := cmp.Diff(want, refused); diff != "" {
		t.Errorf("denials that survive the restore mismatch (-want +got):\n%s", diff)
	}
}

// The current state is lost, so the restore has only the snapshot and the denials reported by the audit log
// and by nodes.
func TestRestoreWithoutCurrentStateAppliesReportedRevocations(t *testing.T) {
	t.Parallel()
	snapshot := newMeshRecords()
	snapshot.key("k-1", keyring.KeyActive)
	snapshot.key("k-2", keyring.KeyActive)
	snapshot.node("n-control", keyring.NodeQuarantined, keyring.RoleControl)
	snapshot.node("n-self", keyring.NodeActive, keyring.RoleControl)
	snapshot.node("n-proxy", keyring.NodeActive, keyring.RoleProxy)
	snapshot.node("n-thief", keyring.NodeActive, keyring.RoleProxy)
	snapshot.session("s-control", "n-control", keyring.SigningActive)
	snapshot.session("s-proxy", "n-proxy", keyring.SigningActive)
	snapshot.admin("u-gone", time.Time{})

	got := keyring.PlanRestore(keyring.RestoreFacts{
		Snapshot: snapshot.clone(), Restoration: restoration("n-self"), ControlLeaves: true, Now: now,
		Denials: []keyring.Denial{
			{Kind: keyring.DenyKey, Value: "k-2", Source: keyring.FromAuditLog},
			{Kind: keyring.DenyNode, Value: "n-thief", Source: keyring.FromAuditLog},
			{Kind: keyring.DenyAdmin, Value: "u-gone", Source: keyring.FromAuditLog},
			{Kind: keyring.DenySubject, Value: "dev/eve", Block: true, Source: "node/n-9"},
			{Kind: keyring.DenySession, Value: "old", At: now.Add(-48 * time.Hour)},
			{Kind: keyring.DenySubject, Value: "service/ci", At: now.Add(-48 * time.Hour)}, // still applies, because service tokens live longer
			{Kind: keyring.DenyKey, Value: "k-unknown"},
		},
	})

	switch {
	case got.Keys["k-1"].State != keyring.KeySuspended, got.Keys["k-2"].State != keyring.KeyRevoked,
		got.Keys["k-unknown"] != nil:
		t.Errorf("keys = %v, want k-1 suspended, k-2 revoked and k-unknown absent", got.Keys)
	case got.Nodes["n-control"].State != keyring.NodeLeft, got.Nodes["n-self"].State != keyring.NodeActive,
		got.Nodes["n-proxy"].State != keyring.NodeQuarantined, got.Nodes["n-thief"].State != keyring.NodeRevoked:
		t.Errorf("nodes = %v, want n-control left, n-self active, n-proxy quarantined and n-thief revoked", got.Nodes)
	case got.SigningKeys["s-control"].State != keyring.SigningVerifyOnly,
		got.SigningKeys["s-proxy"].State != keyring.SigningActive:
		t.Errorf("signing keys = %v, want s-control verify-only and s-proxy active", got.SigningKeys)
	case got.Admins["u-gone"].RevokedAt.IsZero():
		t.Error("administrator u-gone is not revoked, although the audit log reports the revocation")
	case !got.Revocations[keyring.RevokeSubject]["dev/eve"].Block,
		got.Revocations[keyring.RevokeSubject]["service/ci"] == nil,
		got.Revocations[keyring.RevokeSession]["old"] != nil:
		t.Errorf("revocations = %v, want dev/eve blocked, service/ci revoked and the expired session revocation dropped",
			got.Revocations)
	}
	if len(got.List.Nodes) != 1 || len(got.List.Keys) != 1 || len(got.Refused) != 5 {
		t.Errorf("restore list = %v and refused = %v, want 1 node and 1 key listed and 5 denials", got.List, got.Refused)
	}
}

// After any sequence of changes, restoring an older snapshot never undoes a revocation or block, either
// before or after the whole restore list is confirmed. Repeating the restore on its own result changes
// nothing.
func TestRestoreNeverUndoesRevocation(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(rt *rapid.T) {
		h := newMeshRecords()
		var snapshots []*keyring.Contents
		ids := func(what string) string { return what + fmt.Sprint(rapid.IntRange(0, 3).Draw(rt, what)) }

		rt.Repeat(map[string]func(*rapid.T){
			"": func(*rapid.T) {},
			"key": func(rt *rapid.T) {
				id := ids("k-")
				if k := h.Keys[id]; k == nil || k.State != keyring.KeyRevoked {
					h.key(id, rapid.SampledFrom([]keyring.KeyState{
						keyring.KeyPending, keyring.KeyActive, keyring.KeySuspended, keyring.KeyExhausted, keyring.KeyExpired,
						keyring.KeyRetiring, keyring.KeyRetired, keyring.KeyRevoked,
					}).Draw(rt, "state"))
				}
			},
			"node": func(rt *rapid.T) {
				id := ids("n-")
				if n := h.Nodes[id]; n == nil || n.State != keyring.NodeRevoked {
					h.node(id, rapid.SampledFrom([]keyring.NodeState{
						keyring.NodeEnrolled, keyring.NodeActive, keyring.NodeExpired, keyring.NodeLeft,
						keyring.NodeQuarantined, keyring.NodeRevoked,
					}).Draw(rt, "state"), rapid.SampledFrom(
						[]keyring.Role{keyring.RoleControl, keyring.RoleProxy}).Draw(rt, "role"))
				}
			},
			"admin": func(rt *rapid.T) {
				id := ids("u-")
				if a := h.Admins[id]; a == nil || a.RevokedAt.IsZero() {
					h.admin(id, rapid.SampledFrom([]time.Time{{}, now}).Draw(rt, "revoked"))
				}
			},
			"signing key": func(rt *rapid.T) {
				id := ids("s-")
				if k := h.SigningKeys[id]; k == nil || k.State != keyring.SigningRevoked {
					h.session(id, ids("n-"), rapid.SampledFrom([]keyring.SigningState{keyring.SigningActive,
						keyring.SigningVerifyOnly, keyring.SigningRevoked}).Draw(rt, "state"))
				}
			},
			"revoke user": func(rt *rapid.T) {
				h.revoke(keyring.RevokeSubject, ids("dev/"),
					rapid.Bool().Draw(rt, "block"))
			},
			"revoke session": func(rt *rapid.T) { h.revoke(keyring.RevokeSession, ids("sid-"), false) },
			"lift":           func(rt *rapid.T) { delete(h.Revocations[keyring.RevokeSubject], ids("dev/")) },
			"save":           func(*rapid.T) { snapshots = append(snapshots, h.clone()) },
		})

		if len(snapshots) == 0 {
			return
		}
		snapshot := rapid.SampledFrom(snapshots).Draw(rt, "snapshot")
		var kept []string
		for _, id := range slices.Sorted(maps.Keys(h.Nodes)) { // sorted, so that rapid can replay the draws
			if n := h.Nodes[id]; n.Trusted() && n.HasRole(keyring.RoleControl) && rapid.Bool().Draw(rt, "votes") {
				kept = append(kept, id)
			}
		}

		r := restoration(kept...)
		facts := keyring.RestoreFacts{Present: h.clone(), Snapshot: snapshot, Restoration: r,
			ControlLeaves: rapid.Bool().Draw(rt, "departs"), Now: now}
		got := keyring.PlanRestore(facts)
		checkRefusalsPreserved(rt, "before the confirmation", &h.Contents, &got.Contents)
		for id, n := range got.Nodes {
			if n.Trusted() && !slices.Contains(kept, id) {
				rt.Fatalf("node %s is %s before the confirmation, want only kept nodes trusted", id, n.State)
			}
		}
		for id, k := range got.Keys {
			if k.State == keyring.KeyActive || k.State == keyring.KeyPending || k.State == keyring.KeyRetiring {
				rt.Fatalf("key %s is %s before the confirmation, want no active, pending or retiring key", id, k.State)
			}
		}

		r.List = got.List
		again := keyring.PlanRestore(keyring.RestoreFacts{Present: &got.Contents, Snapshot: snapshot,
			Restoration: r, ControlLeaves: facts.ControlLeaves, Now: now})
		if diff := cmp.Diff(got.Contents, again.Contents); diff != "" {
			rt.Fatalf("repeating the restore changed the result (-first +second):\n%s", diff)
		}

		pending := r.Pending(&got.Contents)
		if diff := cmp.Diff(got.List, pending); diff != "" {
			rt.Fatalf("Pending differs from the restore list (-list +pending):\n%s", diff)
		}

		for _, held := range pending.Keys {
			k, err := keyring.ReleaseHeldKey(*got.Keys[held.ID], held, r, now)
			if err != nil {
				rt.Fatal(err)
			}
			got.Keys[held.ID] = &k
		}
		for _, held := range pending.Nodes {
			n, err := keyring.ReleaseHeldNode(*got.Nodes[held.ID], held, r, now)
			if err != nil {
				rt.Fatal(err)
			}
			got.Nodes[held.ID] = &n
		}
		checkRefusalsPreserved(rt, "after the confirmation", &h.Contents, &got.Contents)
	})
}

// checkRefusalsPreserved checks that the after state refuses everything that the before state refuses. A
// record that is unknown to a state does not count as deliberately refused.
func checkRefusalsPreserved(rt *rapid.T, when string, before, after *keyring.Contents) {
	for id, k := range before.Keys {
		if after.Keys[id] == nil {
			rt.Fatalf("%s: key %s is missing, want it kept", when, id)
		}
		if s := after.Keys[id].State; k.State == keyring.KeyRevoked && s != keyring.KeyRevoked || !keyStateAdmitsNodes(k.State) &&
			keyStateAdmitsNodes(s) {
			rt.Fatalf("%s: key %s changed from %s to %s, want it no more usable than before", when, id, k.State, s)
		}
	}

	for id, n := range before.Nodes {
		if got := after.Nodes[id]; got == nil || n.State == keyring.NodeRevoked &&
			got.State != keyring.NodeRevoked || !n.Trusted() && got.Trusted() || !n.TokensCount() &&
			got.TokensCount() && got.State != keyring.NodeLeft {
			rt.Fatalf("%s: node %s changed from %s to %v, want it kept and no more trusted than before",
				when, id, n.State, got)
		}
	}

	for id, a := range before.Admins {
		if got := after.Admins[id]; got == nil || !a.RevokedAt.IsZero() && got.RevokedAt.IsZero() {
			rt.Fatalf("%s: administrator %s (RevokedAt %v) became %v, want the record and any revocation kept",
				when, id, a.RevokedAt, got)
		}
	}

	for kid := range maps.Keys(after.SigningKeys) {
		if k := before.SigningKeys[kid]; k == nil || !k.Verifies() && after.SigningKeys[kid].Verifies() {
			rt.Fatalf("%s: signing key %s was unknown or did not verify before the restore, and is present or verifies now",
				when, kid)
		}
	}

	for kind, values := range before.Revocations {
		for value, r := range values {
			if got := after.Revocations[kind][value]; got == nil || r.Block && !got.Block || !got.ExpiresAt.IsZero() &&
				(r.ExpiresAt.IsZero() || got.ExpiresAt.Before(r.ExpiresAt)) {
				rt.Fatalf("%s: revocation of %s %s changed from %v to %v, want it at least as strict as before",
					when, kind, value, r, got)
			}
		}
	}
}

func keyStateAdmitsNodes(s keyring.KeyState) bool {
	return s == keyring.KeyActive || s == keyring.KeyRetiring
}

func TestRestoreClosesMeshUntilConfirmedAndRejectsOldSessions(t *testing.T) {
	t.Parallel()
	c := &keyring.Contents{}
	if c.Closed() != nil || c.Fenced(revision.Revision{Epoch: 1, Index: 9}) {
		t.Error("a mesh that was never restored is closed or fences sessions, want neither")
	}

	c.Restoration = restoration()
	c.Restoration.SessionsFrom = revision.Revision{Epoch: 2}
	for _, phase := range []keyring.RestorationPhase{keyring.RestorationRunning, keyring.RestorationAwaiting,
		""} {
		c.Restoration.Phase = phase
		if !fault.Is(c.Closed(), fault.Unavailable) || !c.Fenced(revision.Revision{Epoch: 2, Index: 9}) {
			t.Errorf("in restoration phase %q the mesh is open or accepts sessions, want it closed and all sessions fenced",
				phase)
		}
	}

	c.Restoration.Phase = keyring.RestorationConfirmed
	if c.Closed() != nil || !c.Fenced(revision.Revision{Epoch: 1, Index: 1 << 60}) ||
		c.Fenced(revision.Revision{Epoch: 2, Index: 1}) {
		t.Error("after the confirmation, want the mesh open, sessions from before the restore fenced and later sessions accepted")
	}
}

func TestRestorationStatementIsRejectedIfAlteredStaleOrUntrusted(t *testing.T) {
	t.Parallel()
	pub, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	digest := sha256.Sum256([]byte("file"))
	good := keyring.RestorationStatement{
		Mesh: "m-1", Kind: keyring.RestoreSnapshot, OldEpoch: 1, NewEpoch: 2, Digest: digest[:],
		SnapshotRevision: revision.Revision{Epoch: 1, Index: 7},
		SnapshotTime:     now.Add(-time.Hour), Time: now, Nonce: make([]byte, 16),
	}
	admin := keyring.Admin{ID: "u-1", Role: keyring.Owner, PublicKey: pub, ExpiresAt: now.Add(time.Hour)}
	signature := ed25519.Sign(private, good.Message())
	if err := good.Verify("m-1", 1, &admin, signature, now); err != nil {
		t.Fatal(err)
	}

	revoked := admin
	revoked.RevokedAt = now
	for name, tc := range map[string]struct {
		change func(*keyring.RestorationStatement)
		admin  *keyring.Admin
		kind   fault.Kind
	}{
		"another mesh": {func(s *keyring.RestorationStatement) { s.Mesh = "m-2" }, &admin, fault.Conflict},
		"another old epoch": {func(s *keyring.RestorationStatement) { s.OldEpoch = 3; s.NewEpoch = 4 }, &admin,
			fault.Conflict},
		"no new epoch":      {func(s *keyring.RestorationStatement) { s.NewEpoch = 1 }, &admin, fault.Conflict},
		"a later new epoch": {func(s *keyring.RestorationStatement) { s.NewEpoch = 3 }, &admin, fault.Denied},
		"another snapshot": {func(s *keyring.RestorationStatement) { s.Digest = make([]byte, 32) }, &admin,
			fault.Denied},
		"another revision": {func(s *keyring.RestorationStatement) { s.SnapshotRevision.Index++ }, &admin,
			fault.Denied},
		"another time": {func(s *keyring.RestorationStatement) { s.SnapshotTime = now },
			&admin, fault.Denied},
		"another kind": {func(s *keyring.RestorationStatement) { s.Kind = keyring.RestoreSurvivor },
			&admin, fault.Denied},
		"another carrier": {func(s *keyring.RestorationStatement) { s.SeedNode = "n-2" }, &admin, fault.Denied},
		"no kind":         {func(s *keyring.RestorationStatement) { s.Kind = "" }, &admin, fault.Invalid},
		"no nonce":        {func(s *keyring.RestorationStatement) { s.Nonce = nil }, &admin, fault.Invalid},
		"long ago": {func(s *keyring.RestorationStatement) { s.Time = now.Add(-time.Hour) }, &admin,
			fault.Denied},
		"revoked signer":     {func(*keyring.RestorationStatement) {}, &revoked, fault.Denied},
		"an unknown signer":  {func(*keyring.RestorationStatement) {}, nil, fault.Denied},
		"nobody's signature": {func(*keyring.RestorationStatement) { signature = nil }, &admin, fault.Denied},
	} {
		t.Run(name, func(t *testing.T) {
			s := good
			kept := signature
			tc.change(&s)
			defer func() { signature = kept }()
			if err := s.Verify("m-1", 1, tc.admin, signature, now); !fault.Is(err, tc.kind) {
				t.Errorf("Verify returned error %v, want kind %v", err, tc.kind)
			}
		})
	}
}

// One call carries only a few denials, and the restore may be confirmed before the last call arrives, so
// the most important denials must come first.
func TestDenialsAreSortedBySeverityAndOmitSessions(t *testing.T) {
	t.Parallel()
	at := time.Now()
	c := keyring.Contents{
		Keys: map[string]*keyring.Key{"k": {ID: "k", State: keyring.KeyRevoked, RevokedAt: at},
			"good": {ID: "good", State: keyring.KeyActive}},
		Nodes: map[string]*keyring.Node{"n": {ID: "n", State: keyring.NodeRevoked, StateSince: at},
			"ok": {ID: "ok", State: keyring.NodeActive}},
		Admins:      map[string]*keyring.Admin{"a": {ID: "a", RevokedAt: at}},
		SigningKeys: map[string]*keyring.SigningKey{"s": {KID: "s", State: keyring.SigningRevoked, StateSince: at}},
		Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{
			keyring.RevokeSession: {"session": {Kind: keyring.RevokeSession, Value: "session", At: at}},
			keyring.RevokeSubject: {"dev/a": {Kind: keyring.RevokeSubject, Value: "dev/a", At: at},
				"dev/z": {Kind: keyring.RevokeSubject, Value: "dev/z", Block: true, At: at}},
		},
	}

	var got []string
	for _, d := range c.Denials() {
		got = append(got, string(d.Kind)+" "+d.Value)
	}
	if want := []string{"key k", "node n", "admin a", "signing-key s", "user dev/z",
		"user dev/a"}; !slices.Equal(got, want) {
		t.Errorf("Denials = %q, want %q", got, want)
	}
}
