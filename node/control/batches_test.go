package control_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// countCommits returns a function that reports the number of commits since this call.
func (w *largeMesh) countCommits() func() int {
	var n atomic.Int64
	w.engine.setCommitHook(func(store.Txn) (bool, error) {
		n.Add(1)
		return false, nil
	})
	return func() int { return int(n.Load()) }
}

// callConcurrently makes the given number of concurrent calls, and runs the leader's rounds until all have
// returned.
func (w *largeMesh) callConcurrently(calls int, call func(i int) error) []error {
	errs := make([]error, calls)
	var begun sync.WaitGroup
	var returned atomic.Int64

	begun.Add(calls)
	for i := range calls {
		go func() {
			begun.Done()
			errs[i] = call(i)
			returned.Add(1)
		}()
	}

	begun.Wait()
	waittest.Eventually(w.t, "all concurrent calls have returned", func() bool {
		for range 10 {
			w.allNodesReport()
			w.round(true)
		}
		return int(returned.Load()) == calls
	})
	return errs
}

func (w *largeMesh) announceNext(j *joiner, key ed25519.PrivateKey) error {
	return errOf2(w.Secrets.AnnounceSigningKey(w.t.Context(), j.id(), &iapmeshv1.AnnounceSigningKeyRequest{
		PublicKey: public(key), Proof: ed25519.Sign(key, keyring.AnnouncementMessage(j.id()))}))
}

// rotateSessionKeys rotates the session key of every proxy, and returns the number of commits that it took.
func (w *largeMesh) rotateSessionKeys() int {
	w.t.Helper()
	commits := w.countCommits()
	must.Do(w.t, errOf3(w.Secrets.RotateSigningKeys(w.t.Context(), "admin/ana",
		&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION})))

	for _, j := range w.proxies {
		j.session = newKey(w.t)
	}
	must.Do(w.t, errors.Join(w.callConcurrently(len(w.proxies),
		func(i int) error { return w.announceNext(w.proxies[i], w.proxies[i].session) })...))

	w.settle()
	for _, j := range w.proxies {
		if k := w.view().Keyring.ActiveSessionKey(j.id()); !public(j.session).Equal(ed25519.PublicKey(k.PublicKey)) {
			w.t.Fatalf("the old session key %s is still active, want the new key", k.KID)
		}
	}
	return commits()
}

func TestLargeMeshBatchesSessionKeyRotations(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	w := newLargeMesh(t, 200, 1)
	if commits := w.rotateSessionKeys(); commits > len(w.proxies)/4 {
		t.Errorf("the rotation took %d commits, want at most a quarter of the %d proxies", commits, len(w.proxies))
	}
	if got := w.auditLog.with(audit.KindRotation, "to", "active"); len(got) != len(w.proxies) {
		t.Errorf("%d key activations have an audit record, want %d", len(got), len(w.proxies))
	}

	commits := w.countCommits()
	for range 4 {
		w.clock.advance(keyring.ForgetSigningKeys / 2)
		w.settle()
	}
	if keys := w.view().Keyring.SigningKeysOf(w.proxies[0].id()); len(keys) != 1 || commits() > len(w.proxies)/4 {
		t.Errorf("after two days: %d commits and %d keys left for a node; want at most one commit per four proxies, and 1 key",
			commits(), len(keys))
	}
}

func TestLargeMeshBatchesCertificateRenewals(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, txn.LargeMesh, 1)
	renew := func(j *joiner, key ed25519.PrivateKey) error {
		csr, err := keyring.NewCSR(key)
		return errors.Join(err, errOf2(w.Provision.Renew(t.Context(), j.id(), csr)))
	}

	w.clock.advance(time.Hour)
	commits := w.countCommits()
	errs := w.callConcurrently(40, func(i int) error { return renew(w.proxies[i], w.proxies[max(i, 1)].node) })
	wantKind(t, "with the key of another", errs[0], fault.Denied, "not for the node's own key")
	must.Do(t, errors.Join(errs[1:]...))

	for i, j := range w.proxies[:40] {
		if renewed := w.node(j).CertExpiresAt.Equal(w.clock.now().Add(keyring.NodeCertLife)); renewed != (i > 0) {
			t.Errorf("node %d renewed = %v, want every node but node 0 renewed", i, renewed)
		}
	}
	if commits() > 20 {
		t.Errorf("40 renewals took %d commits, want at most 20", commits())
	}

	// Urgent changes, such as renewing an expired certificate, do not wait for the next batch.
	px := w.proxies[0]
	w.clock.advance(keyring.NodeCertLife)
	must.Do(t, renew(px, px.node))

	revoked, err := keyring.RevokeSigningKey(*w.view().Keyring.ActiveSessionKey(px.id()), "stolen", w.clock.now())
	must.Do(t, err)
	w.write(state.PutSigningKey(&revoked))
	wantKind(t, "the revoked key again", w.announceNext(px, px.session), fault.Conflict, "revoked")
	must.Do(t, w.announceNext(px, newKey(t)))
}

func TestFailingChangeDoesNotAffectRestOfBatch(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, txn.LargeMesh, 1, func(c *control.Config) {
		c.Features = append(feature.All(), feature.Feature{Name: "of-a-later-release", Keys: []string{"later/"}})
	})
	put := func(name string, upkeep action.Upkeep, err error) txn.Routine {
		return txn.Routine{What: name, Records: 1, Decide: func(t *txn.Tx) error {
			t.Upkeep(upkeep)
			t.Put(store.Entry{Key: "test/" + name, Value: []byte{1}})
			return err
		}}
	}
	unknown := put("refused-by-a-gate", action.Expiry, nil)
	decide := unknown.Decide
	unknown.Decide = func(t *txn.Tx) error {
		t.Put(store.Entry{Key: "later/release", Value: []byte{1}})
		return decide(t)
	}

	for i, bad := range []txn.Routine{put("fails", action.Expiry, errors.New("no")), put("unexplained", 0, nil), unknown} {
		must.Do(t, w.ActSoon(t.Context(), []txn.Routine{put(fmt.Sprint(i), action.Expiry, nil), bad}))
		if err := w.CommitBatches(t.Context(), w.view()); err == nil {
			t.Errorf("%s: CommitBatches returned nil, want an error", bad.What)
		}
	}

	entries, _, err := w.engine.List(t.Context(), "test/")
	if err != nil || len(entries) != 3 || entries[2].Key != "test/2" {
		t.Errorf("stored entries = %v (error %v), want only the 3 valid changes", entries, err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	wantKind(t, "a caller that goes", errOf2(w.ActInBatch(ctx, put("gone", action.Expiry, nil))), fault.Unavailable, "")
	must.Do(t, w.CommitBatches(t.Context(), w.view()))
	wantKind(t, "its change", errOf2(w.engine.Get(t.Context(), "test/gone")), fault.NotFound, "")

	answer := make(chan error)
	go func() { answer <- errOf2(w.ActInBatch(t.Context(), put("late", action.Expiry, nil))) }()
	w.Lead(0, nil)
	wantKind(t, "at the end of the term", <-answer, fault.Unavailable, "is not the leader")
}

func TestConsecutiveBatchesShareAuditRecordCleanup(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, txn.LargeMesh, 1)
	change := []txn.Routine{{What: "test", Records: 1, Decide: func(t *txn.Tx) error {
		t.Record(action.MoveSigningKey, "leader", map[string]string{"kid": "test"})
		t.Put(store.Entry{Key: "test/key", Value: []byte{1}})
		return nil
	}}}

	commits := w.countCommits()
	for range 3 {
		must.Do(t, w.ActSoon(t.Context(), change))
		must.Do(t, w.WritePending(t.Context(), w.view()))
		must.Do(t, w.CommitBatches(t.Context(), w.view()))
	}

	must.Do(t, w.WritePending(t.Context(), w.view()))
	pending, _, err := w.engine.List(t.Context(), state.PrefixAuditPending)
	must.Do(t, err)
	if records := w.auditLog.with(audit.KindRotation, "kid", "test"); commits() != 4 || len(pending) > 0 ||
		len(records) != 3 {
		t.Errorf("got %d commits, %d audit records and %d pending records; want 4, 3 and 0",
			commits(), len(records), len(pending))
	}
}

func TestEachSigningKeyHasItsOwnRollout(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, 20, 1)
	for _, j := range w.proxies { // each proxy stays at a different revision, just before the commit of its new key
		w.Reports.Set(j.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(w.view().Revision)})
		must.Do(t, w.announceNext(j, newKey(t)))
	}

	w.pass(keyring.LiveWithin+time.Second, w.proxies...)
	keys := w.view().Keyring.VerifyingKeys(keyring.SigningSession)
	summary := w.OfSigningKeys(keys, true)

	for i, whole := range w.OfSigningKeys(keys, false) {
		want, short := w.Rollout(keys[i].Revision), summary[i].Rollout
		if !proto.Equal(whole.Rollout, want) {
			t.Errorf("rollout of the signing key = %v, want %v", whole.Rollout, want)
		}
		own := slices.ContainsFunc(short.Behind, func(n *iapmeshv1.NodeBehind) bool { return n.NodeId == keys[i].Node })
		if len(short.Behind) > 6 || len(short.Behind)+int(short.MoreBehind) != len(want.Behind) ||
			own != (keys[i].State == keyring.SigningAnnounced) {
			t.Errorf("rollout summary of a key that is %s = %v; want at most 6 nodes listed, the rest counted, and the key's own node listed only for an announced key",
				keys[i].State, short)
		}
	}
}

// BenchmarkRotateSessionKeys rotates the session keys of 5,000 nodes on a leader without followers. Budget:
// 300 commits.
func BenchmarkRotateSessionKeys(b *testing.B) {
	w := newLargeMesh(b, 5000, 200)
	commits := 0
	for b.Loop() {
		commits = w.rotateSessionKeys()
	}
	b.ReportMetric(float64(commits), "commits/op")
}
