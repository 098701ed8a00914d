package control_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// scheduled issues a key that the first node rotates every week.
func (w *fixture) scheduled(name string) keyring.ProvisioningSecret {
	w.t.Helper()
	return w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.Name, r.Ttl = name, durationpb.New(60*24*time.Hour)
		r.RotateEvery, r.RotateGrace, r.Rotator = durationpb.New(7*24*time.Hour), durationpb.New(24*time.Hour),
			"founder"
	})
}

// requestRotation requests an immediate rotation of a scheduled key.
func (w *fixture) requestRotation(key string) {
	w.t.Helper()
	must.Do(w.t, errOf2(w.Provision.RequestKeyRotation(txn.WithCaller(w.t.Context(), "admin/ana"),
		&iapmeshv1.RequestKeyRotationRequest{Key: key})))
}

func (w *fixture) propose(by *joiner, key string) (keyring.ProvisioningSecret, error) {
	w.t.Helper()
	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(w.t, err)
	_, err = w.Provision.ProposeSuccessor(w.t.Context(), by.id(),
		&iapmeshv1.ProposeSuccessorRequest{KeyId: key, SuccessorPublicKey: next.PublicKey()})
	return next, err
}

func (w *fixture) complete(by *joiner, key, successor string) error {
	_, err := w.Provision.CompleteRotation(w.t.Context(), by.id(),
		&iapmeshv1.CompleteRotationRequest{KeyId: key, SuccessorId: successor})
	return err
}

// trailer is a fake gRPC transport stream that records the trailer of a response.
type trailer struct {
	grpc.ServerTransportStream
	md metadata.MD
}

func (t *trailer) SetTrailer(md metadata.MD) error { t.md = metadata.Join(t.md, md); return nil }

func TestScheduledKeyRotationProposesSuccessorThenCompletes(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.scheduled("edge")
	id := secret.ID()
	if k := w.key(id); k.Rotator != w.firstNode.id() || k.RotateEvery != 7*24*time.Hour ||
		k.RotateGrace != 24*time.Hour {
		t.Fatalf("issued key = %+v, want the first node as rotator, a weekly rotation and a 24h grace period", k)
	}

	other := w.joined(w.boot, "other", "eu-west", iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_PROXY)
	_, err := w.propose(w.firstNode, id)
	wantKind(t, "before its time", err, fault.Conflict, "cannot be rotated again until")
	w.requestRotation("edge")
	_, err = w.propose(other, id)
	wantKind(t, "another control node", err, fault.Denied, "not its rotator")

	next, err := w.propose(w.firstNode, id)
	must.Do(t, err)
	if k := w.key(next.ID()); !k.Proposed() || k.CreatedBy != "node/"+w.firstNode.id() {
		t.Fatalf("successor = %+v, want it proposed and created by the rotator", k)
	}
	if k := w.key(id); k.State != keyring.KeyActive || k.Successor != "" {
		t.Errorf("predecessor after the proposal = %+v, want it still active and without a successor", k)
	}

	early := newJoiner(t, next, "early", "eu-west")
	_, err = w.Provision.Join(t.Context(), early.attempt())
	wantKind(t, "join before it is active", err, fault.Unavailable, "becomes active in a moment")
	attempt, answer := early.attempt(), &trailer{}
	relay := &control.MeshServer{Controller: w.Controller,
		Caller: func(context.Context) (string, error) { return w.firstNode.id(), nil }}
	_, err = relay.RelayJoin(grpc.NewContextWithServerTransportStream(t.Context(), answer),
		&iapmeshv1.RelayJoinRequest{
			Join: attempt.Request, ExportedKeyingMaterial: attempt.EKM[:], SourceAddress: attempt.Source.String(),
		})
	wantKind(t, "the same, relayed", err, fault.Unavailable, "becomes active in a moment")
	if len(answer.md.Get(peer.DecidedTrailer)) == 0 {
		t.Error("the response lacks the trailer that marks it as the leader's decision, so the caller would retry indefinitely")
	}

	w.joined(secret, "by-predecessor", "eu-west")
	wantKind(t, "another node completes", w.complete(other, id, next.ID()), fault.Denied, "not its rotator")

	written := [2]store.Revision{w.written(state.KeyPath(id)), w.written(state.KeyPath(next.ID()))}
	must.Do(t, errOf2(w.Provision.ProposeSuccessor(t.Context(), w.firstNode.id(),
		&iapmeshv1.ProposeSuccessorRequest{KeyId: id, SuccessorPublicKey: next.PublicKey()})))
	if again := [2]store.Revision{w.written(state.KeyPath(id)),
		w.written(state.KeyPath(next.ID()))}; again != written {
		t.Error("repeating the proposal rewrote a key record, want no write")
	}

	must.Do(t, w.complete(w.firstNode, id, next.ID()))
	must.Do(t, w.complete(w.firstNode, id, next.ID())) // a retry after a lost response succeeds
	before, after := w.key(id), w.key(next.ID())
	if before.State != keyring.KeyRetiring || before.Successor != after.ID || before.RotateRequested ||
		after.State != keyring.KeyActive || after.Rotator != w.firstNode.id() {
		t.Errorf("after completion: old key %+v, new key %+v; want the old key retiring and the new key active with the same rotator",
			before, after)
	}
	if _, err := w.Provision.Join(t.Context(), early.attempt()); err != nil {
		t.Errorf("Join with the successor after completion failed: %v", err)
	}

	for action, want := range map[string]int{"key.rotate-request": 1, "key.propose": 1, "key.rotate": 1} {
		if got := w.auditLog.with(audit.KindRotation, "action", action); len(got) != want {
			t.Errorf("got %d audit records with action %s, want %d", len(got), action, want)
		}
	}
}

func TestProposedKeyIsRevokedWhenItsRotationIsAbandoned(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(w *fixture, key string) error{
		"the key is revoked": func(w *fixture, key string) error {
			_, _, _, err := w.Provision.RevokeKey(context.Background(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: key, Cascade: iapmeshv1.Cascade_CASCADE_KEEP})
			return err
		},
		"an operator rotates it": func(w *fixture, key string) error {
			_, _, _, err := w.Provision.RotateKey(context.Background(), "admin/ana",
				&iapmeshv1.RotateKeyRequest{Key: key, SuccessorPublicKey: public(newKey(w.t))})
			return err
		},
		"its schedule is taken away": func(w *fixture, key string) error {
			return errOf2(w.Provision.ScheduleKey(txn.WithCaller(context.Background(), "admin/ana"),
				&iapmeshv1.ScheduleKeyRequest{Key: key}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			id := w.scheduled("edge").ID()
			w.requestRotation("edge")
			next, err := w.propose(w.firstNode, id)
			must.Do(t, err)
			if found, err := w.view().Keyring.FindKey("edge"); err != nil || found.ID != id {
				t.Errorf("FindKey(edge) during the proposal = %v, %v; want the current key", found, err)
			}

			must.Do(t, end(w, id))
			if err := w.complete(w.firstNode, id, next.ID()); err == nil {
				t.Error("CompleteRotation succeeded, want an error")
			}

			waittest.Eventually(w.t, "the proposed key is revoked", func() bool { return w.key(next.ID()).State == keyring.KeyRevoked })
			if k := w.key(next.ID()); k.Reason == "" {
				t.Error("the revoked proposal has no reason, want one")
			}
			_, err = w.Provision.Join(t.Context(), newJoiner(t, next, "late", "eu-west").attempt())
			wantKind(t, "join by it", err, fault.Denied, "revoked")
		})
	}
}

func TestNewProposedKeyRevokesPreviousProposal(t *testing.T) {
	t.Parallel()
	w := start(t)
	id := w.scheduled("edge").ID()
	w.requestRotation("edge")

	lost, err := w.propose(w.firstNode, id)
	must.Do(t, err)
	next, err := w.propose(w.firstNode, id)
	must.Do(t, err)
	if k := w.key(lost.ID()); k.State != keyring.KeyRevoked || k.Reason != "replaced by proposal "+next.ID() {
		t.Errorf("first proposal: state %s, reason %q; want it revoked as replaced by the second", k.State, k.Reason)
	}
	wantKind(t, "complete the first", w.complete(w.firstNode, id, lost.ID()), fault.Conflict, "revoked")
	must.Do(t, w.complete(w.firstNode, id, next.ID()))

	w.requestRotation("edge")
	_, err = w.Provision.ProposeSuccessor(t.Context(), w.firstNode.id(),
		&iapmeshv1.ProposeSuccessorRequest{KeyId: next.ID(), SuccessorPublicKey: lost.PublicKey()})
	wantKind(t, "a key that was revoked proposed again", err, fault.Conflict, "a provisioning key")
}

func TestScheduleKeyRejectsInvalidRequests(t *testing.T) {
	t.Parallel()
	w := start(t)
	id := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "edge" }).ID()
	week := durationpb.New(7 * 24 * time.Hour)
	gone := w.joined(w.boot, "gone", "eu-west")
	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "gone"})))

	for name, tc := range map[string]struct {
		req  *iapmeshv1.ScheduleKeyRequest
		kind fault.Kind
		says string
	}{
		"an unknown key": {&iapmeshv1.ScheduleKeyRequest{Key: "none", RotateEvery: week, Rotator: "founder"},
			fault.NotFound, "no key"},
		"an unknown node": {&iapmeshv1.ScheduleKeyRequest{Key: id, RotateEvery: week, Rotator: "none"},
			fault.NotFound, "no node"},
		"no node": {&iapmeshv1.ScheduleKeyRequest{Key: id, RotateEvery: week}, fault.Invalid, "rotator"},
		"no period": {&iapmeshv1.ScheduleKeyRequest{Key: id, Rotator: "founder"}, fault.Invalid,
			"rotate_every"},
		"a revoked node": {&iapmeshv1.ScheduleKeyRequest{Key: id, RotateEvery: week, Rotator: gone.id()},
			fault.Conflict, "revoked"},
	} {
		_, err := w.Provision.ScheduleKey(txn.WithCaller(t.Context(), "admin/ana"), tc.req)
		wantKind(t, name, err, tc.kind, tc.says)
	}

	_, err := w.Provision.RequestKeyRotation(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RequestKeyRotationRequest{Key: id})
	wantKind(t, "ask without a schedule", err, fault.Conflict, "no schedule")
	if k := w.key(id); k.Scheduled() || k.RotateRequested {
		t.Errorf("key after the rejected requests = %+v, want no schedule and no requested rotation", k)
	}

	_, _, err = w.Provision.IssueKey(t.Context(), "admin/ana", &iapmeshv1.IssueKeyRequest{
		PublicKey: public(newKey(t)), Name: "x", Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
		RotateEvery: week, Rotator: "none",
	})
	wantKind(t, "issue with an unknown rotator", err, fault.NotFound, "no node")
	if got := provision.Keys(w.view()); len(got) != 2 {
		t.Errorf("keys after the rejected IssueKey = %d, want 2", len(got))
	}
}
