package control_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func revokeUser(w *fixture, name string) error {
	_, _, err := w.Provision.Revoke(w.t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "okta/" + name})
	return err
}

// everything returns the whole state, in key order.
func (w *fixture) everything() []store.Entry {
	w.t.Helper()
	_, entries, err := w.Restores.Save(w.t.Context(), "admin/ana", nil)
	must.Do(w.t, err)
	return entries
}

func TestMigratedStateHasEveryAcknowledgedWrite(t *testing.T) {
	t.Parallel()
	w := start(t)

	var writers sync.WaitGroup
	acknowledged := make([][]string, 4)
	for i := range acknowledged {
		writers.Go(func() {
			for n := 0; ; n++ {
				name := fmt.Sprintf("%d-%d", i, n)
				if err := revokeUser(w, name); err != nil {
					if !fault.Is(err, fault.Unavailable) {
						t.Errorf("Revoke during the migration: got error %v, want nil or Unavailable", err)
					}
					return
				}
				acknowledged[i] = append(acknowledged[i], name)
			}
		})
	}
	waittest.Eventually(w.t, "more than 20 revocations are committed", func() bool { return len(w.view().Keyring.Revocations["subject"]) > 20 })

	epoch, err := w.endWrites(false)
	must.Do(t, err)
	last := map[string]bool{}
	for _, e := range w.everything() {
		last[e.Key] = true
	}
	writers.Wait()

	if epoch != 2 {
		t.Errorf("EndWrites returned epoch %d, want 2", epoch)
	}
	for _, names := range acknowledged {
		for _, name := range names {
			if !last[state.RevocationPath("subject", "okta/"+name)] {
				t.Errorf("the revocation of %s was acknowledged but is missing from the final state", name)
			}
		}
	}

	if again, err := w.endWrites(false); err != nil || again != epoch {
		t.Errorf("second EndWrites = epoch %d, %v; want the same epoch", again, err)
	}
	if _, err := w.endWrites(true); err != nil {
		t.Fatal(err)
	}
	must.Do(t, revokeUser(w, "after-all"))
}

func TestInterruptedStateCopyCanBeRepeated(t *testing.T) {
	t.Parallel()
	w := start(t)
	for i := range 150 { // more than fit in one commit
		must.Do(t, revokeUser(w, fmt.Sprint(i)))
	}

	epoch, err := w.endWrites(false)
	must.Do(t, err)
	entries := w.everything()

	target := &hookedStore{Store: newEngine(w, "n-new")}
	lead, stop := context.WithTimeout(t.Context(), patience)
	defer stop()
	_ = target.RunAsLeader(lead, func(ctx context.Context, _ store.Term) error {
		defer stop()
		commits := 0
		target.setCommitHook(func(store.Txn) (bool, error) {
			if commits++; commits == 2 {
				return false, errors.New("the power fails")
			}
			return false, nil
		})

		if err := control.Fill(ctx, target, epoch, entries); err == nil {
			t.Error("Fill succeeded although its second commit failed, want an error")
		}
		if _, err := target.Get(ctx, state.PathMesh); !fault.Is(err, fault.NotFound) {
			t.Errorf("reading the mesh record from a partial copy: got error %v, want NotFound", err)
		}

		target.setCommitHook(nil)
		if _, err := target.Commit(ctx,
			store.Txn{Puts: []store.Entry{{Key: "revocation/subject/old", Value: []byte("x")}}}); err != nil {
			t.Error(err)
		}
		if err := control.Fill(ctx, target, epoch, entries); err != nil {
			t.Errorf("repeat Fill after the interruption: %v", err)
		}

		have, at, err := target.List(ctx, "")
		if err != nil || len(have) != len(entries) || at.Epoch != epoch {
			t.Errorf("the copy has %d records at revision %v (error %v), want %d in epoch %d",
				len(have), at, err, len(entries), epoch)
		}
		if err := control.Fill(ctx, target, epoch, entries); !fault.Is(err, fault.Conflict) {
			t.Errorf("Fill of a store that already has a mesh: got error %v, want Conflict", err)
		}
		return nil
	})
}

func (w *fixture) endWrites(resume bool) (epoch uint64, err error) {
	resp, err := w.EndWrites(txn.WithCaller(w.t.Context(), "admin/ana"), &iapmeshv1.EndWritesRequest{Resume: resume})
	return resp.GetEpoch(), err
}
