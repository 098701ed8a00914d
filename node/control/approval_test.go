package control_test

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// If a key needed a second administrator's approval, so does its successor, whatever the Settings say by
// then. Otherwise one administrator could bypass the approval by rotating the key.
func TestSuccessorKeyInheritsApprovalRequirement(t *testing.T) {
	t.Parallel()
	for name, issue := range map[string]func(w *fixture) keyring.ProvisioningSecret{
		"as was asked": func(w *fixture) keyring.ProvisioningSecret {
			return w.issue(func(r *iapmeshv1.IssueKeyRequest) {
				grantsControl(r)
				r.Name, r.NeedsApproval = "controls",
					true
			})
		},
		"as was asked, for proxies": func(w *fixture) keyring.ProvisioningSecret {
			return w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name, r.NeedsApproval = "controls", true })
		},
		"by Settings that are gone": func(w *fixture) keyring.ProvisioningSecret {
			must.Do(w.t, errOf2(w.Apply(w.t.Context(), "admin/ana", apply(w.t, controlKeyApprovalSettings))))
			secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { grantsControl(r); r.Name = "controls" })
			must.Do(w.t, errOf2(w.Delete(w.t.Context(), "admin/ana", resource.Ref{Kind: "Settings", Name: "mesh"})))
			return secret
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			key := issue(w)
			must.Do(t, errOf4(w.Provision.ApproveKey(t.Context(), "admin/ben", key.ID())))

			for range 2 { // rotate the key, and then its successor
				next, err := keyring.GenerateKey(w.pin, nil)
				must.Do(t, err)
				before, after, _, err := w.Provision.RotateKey(t.Context(), "admin/ana",
					&iapmeshv1.RotateKeyRequest{Key: "controls", SuccessorPublicKey: next.PublicKey(),
						Grace: durationpb.New(time.Hour)})
				must.Do(t, err)
				if !after.AwaitsApproval() || before.State != keyring.KeyActive || before.Successor != "" {
					t.Fatalf("after RotateKey: key %+v, successor %+v; want the key still active and the successor awaiting approval",
						before, after)
				}

				_, err = w.Provision.Join(t.Context(), newJoiner(t, next, "early", "eu-west").attempt())
				wantKind(t, "join by the successor", err, fault.Denied,
					"awaits the approval of another administrator than admin/ana")
				wantKind(t, "by who asked for it", errOf4(w.Provision.ApproveKey(t.Context(), "admin/ana", next.ID())),
					fault.Denied, "another administrator must")

				must.Do(t, errOf4(w.Provision.ApproveKey(t.Context(), "admin/ben", next.ID())))
				if k := w.key(next.ID()); k.State != keyring.KeyActive || !k.NeedsApproval {
					t.Errorf("approved successor = %+v, want it active with NeedsApproval set", k)
				}
			}
		})
	}
}

func TestScheduledRotationInheritsApprovalRequirement(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.Name, r.NeedsApproval, r.Ttl = "edge", true, durationpb.New(60*24*time.Hour)
		r.RotateEvery, r.Rotator = durationpb.New(7*24*time.Hour), "founder"
	})
	must.Do(t, errOf4(w.Provision.ApproveKey(t.Context(), "admin/ben", key.ID())))

	w.requestRotation("edge")
	next, err := w.propose(w.firstNode, key.ID())
	wantKind(t, "the proposal", err, fault.Denied, "the successor awaits an administrator's approval: iapmesh approve key "+
		next.ID())
	wantKind(t, "completing it", w.complete(w.firstNode, key.ID(), next.ID()), fault.Denied,
		"awaits the approval")
	wantKind(t, "by who named the rotator", errOf4(w.Provision.ApproveKey(t.Context(), "admin/ana", next.ID())),
		fault.Denied, "another administrator must")

	must.Do(t, errOf4(w.Provision.ApproveKey(t.Context(), "admin/ben", next.ID())))
	must.Do(t, w.complete(w.firstNode, key.ID(), next.ID()))
	if k := w.key(next.ID()); k.State != keyring.KeyActive || !k.NeedsApproval ||
		w.key(key.ID()).Successor != next.ID() {
		t.Errorf("successor after the rotation = %+v, want it active, with NeedsApproval set, and linked from its predecessor",
			k)
	}
}
