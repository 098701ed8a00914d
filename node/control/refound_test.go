package control_test

import (
	"crypto/ed25519"
	"crypto/sha256"
	"maps"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// survivor returns a signed request to rebootstrap the mesh from the first node's state.
func (w *fixture) survivor() *restore.Rebootstrap {
	w.t.Helper()
	entries, at, err := w.engine.List(w.t.Context(), "")
	must.Do(w.t, err)
	digest := sha256.Sum256([]byte(at.String()))
	r := &restore.Rebootstrap{Entries: entries, Revision: at, Now: w.clock.now(), Survivor: w.firstNode.id()}
	r.Statement = keyring.RestorationStatement{
		Mesh: "m-1", Kind: keyring.RestoreSurvivor, OldEpoch: at.Epoch, NewEpoch: at.Epoch + 1, Digest: digest[:],
		SnapshotRevision: at,
		SnapshotTime:     r.Now, Time: r.Now, Nonce: make([]byte, 16), SeedNode: r.Survivor,
	}
	r.Signature = ed25519.Sign(w.admin, r.Statement.Message())
	return r
}

func TestRebootstrapAfterUnconfirmedRestoreStillRequiresConfirmation(t *testing.T) {
	t.Parallel()
	w := start(t)
	key, thief := w.issue(nil), w.issue(nil)
	proxy := w.joined(key, "px", "eu-west")
	saved := w.saved()
	_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana", revokeKey(thief.ID()))
	must.Do(t, err)
	_, _, err = w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)

	plan, err := w.survivor().Plan()
	must.Do(t, err)
	if s := plan.Status; s.Restoration.Statement.NewEpoch != 3 || len(s.Keys) != 2 || len(s.Nodes) != 1 ||
		s.Nodes[0].Id != proxy.id() {
		t.Errorf("plan has epoch %d and awaits confirmation of keys %v and nodes %v; want epoch 3, two keys and only the proxy",
			s.Restoration.Statement.NewEpoch, s.Keys, s.Nodes)
	}
	for _, k := range plan.Status.Keys {
		if k.Id == thief.ID() {
			t.Error("the revoked key is listed for confirmation, want it omitted")
		}
	}
}

// Revocations that the surviving node already has are not listed among the denials that other nodes report,
// so the plan shows their counts to the administrator who confirms it.
func TestRebootstrapPlanCountsExistingRevocations(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.issue(nil)
	fleet := w.issue(nil)
	w.joined(fleet, "px-1", "eu-west")
	w.joined(fleet, "px-2", "eu-west")

	w.revokeKey(fleet.ID(), iapmeshv1.Cascade_CASCADE_KILL)
	for value, block := range map[string]bool{"dev/eve": true, "dev/bob": false} { // bob may sign in again
		must.Do(t, errOf2(w.revoke(user, value, block)))
	}
	must.Do(t, errOf2(w.revoke(session, "sid-1", false)))

	plan, err := w.survivor().Plan()
	must.Do(t, err)
	if want := (&iapmeshv1.RevokedCount{Keys: 1, Nodes: 2, Users: 1}); !proto.Equal(plan.Status.Revoked, want) ||
		len(plan.Status.Refused) != 0 {
		t.Errorf("revoked counts = %v, want %v; refused = %v, want none", plan.Status.Revoked, want, plan.Status.Refused)
	}
}

func TestRebootstrapRejectsInvalidSignerOrStatement(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.issue(nil), "px", "eu-west")
	if _, err := w.survivor().Plan(); err != nil {
		t.Fatal(err)
	}

	sign := func(r *restore.Rebootstrap) { r.Signature = ed25519.Sign(w.admin, r.Statement.Message()) }
	for name, tc := range map[string]struct {
		change func(*restore.Rebootstrap)
		kind   fault.Kind
	}{
		"signed by a stranger": {func(r *restore.Rebootstrap) {
			r.Signature = ed25519.Sign(newKey(t),
				r.Statement.Message())
		}, fault.Denied},
		"signed for another node": {func(r *restore.Rebootstrap) { r.Statement.SeedNode = "n-2"; sign(r) },
			fault.Conflict},
		"of another epoch": {func(r *restore.Rebootstrap) {
			r.Statement.OldEpoch, r.Statement.NewEpoch = 7,
				8
			sign(r)
		}, fault.Conflict},
		"of another mesh": {func(r *restore.Rebootstrap) { r.Statement.Mesh = "m-2"; sign(r) }, fault.Conflict},
		"from a proxy": {func(r *restore.Rebootstrap) {
			r.Survivor, r.Statement.SeedNode = proxy.id(),
				proxy.id()
			sign(r)
		}, fault.Denied},
		"from nobody": {func(r *restore.Rebootstrap) { r.Survivor, r.Statement.SeedNode = "", ""; sign(r) },
			fault.Conflict},
		"by one who is remembered as revoked": {func(r *restore.Rebootstrap) {
			r.Reported = []keyring.Denial{{Kind: keyring.DenyAdmin, Value: keyring.AdminID(public(w.admin))}}
		}, fault.Denied},
	} {
		r := w.survivor()
		tc.change(r)
		_, err := r.Plan()
		wantKind(t, name, err, tc.kind, "")
	}
}

// Writers omits untrusted control nodes because they may be compromised. Omitting a node can only make the
// mesh deny more.
func TestWritersOmitsUntrustedControlNodes(t *testing.T) {
	t.Parallel()
	node := func(s keyring.NodeState, roles ...keyring.Role) *keyring.Node {
		return &keyring.Node{State: s, Roles: roles}
	}

	got := restore.Writers(&state.View{Keyring: keyring.NewSnapshot(revision.Revision{},
		keyring.Contents{Nodes: map[string]*keyring.Node{
			"active":      node(keyring.NodeActive, keyring.RoleControl, keyring.RoleProxy),
			"expired":     node(keyring.NodeExpired, keyring.RoleControl),
			"quarantined": node(keyring.NodeQuarantined, keyring.RoleControl),
			"revoked":     node(keyring.NodeRevoked, keyring.RoleControl),
			"left":        node(keyring.NodeLeft, keyring.RoleControl), "proxy": node(keyring.NodeActive,
				keyring.RoleProxy), "thief": node(keyring.NodeRevoked, keyring.RoleProxy),
		}})})

	want := map[string]bool{"active": true, "expired": true, "proxy": false, "thief": false}
	if !maps.Equal(got, want) {
		t.Errorf("Writers = %v, want %v", got, want)
	}
}

func TestRestoreWarnsOfStaleDeviceCRLs(t *testing.T) {
	t.Parallel()
	for _, urls := range [][]string{nil, {"http://pki.invalid/a.crl"}} {
		plan, err := startPKI(t, urls...).survivor().Plan()
		must.Do(t, err)

		got := strings.Join(plan.Status.Problems, "\n")
		if strings.Contains(got, "CRLs of DeviceAuthority laptops") != (urls != nil) {
			t.Errorf("with crl_url %v: problems = %q, want a CRL warning only if a URL is set", urls, got)
		}
	}
}
