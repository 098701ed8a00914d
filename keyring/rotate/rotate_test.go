package rotate_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/rotate"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestKeyIsRotatedOnSchedule(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first := mesh.current()
		defer mesh.start()()

		time.Sleep(period - time.Minute)
		if len(mesh.stored()) != 0 || mesh.current().ID != first.ID {
			t.Fatal("the key was rotated a minute before it was due")
		}

		time.Sleep(2 * time.Minute)
		mesh.checkRotated(first)

		second := mesh.current()
		time.Sleep(period)
		mesh.checkRotated(second)
		if len(mesh.stored()) != 2 {
			t.Errorf("the secret store received %d secrets, want 2", len(mesh.stored()))
		}
	})
}

func TestKeyIsRotatedOnRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first := mesh.current()
		defer mesh.start()()
		time.Sleep(time.Hour)
		mesh.change(keyring.RequestKeyRotation)
		time.Sleep(time.Second)
		mesh.checkRotated(first)
	})
}

func TestKeyThatExpiredDuringDowntimeIsRotated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first := mesh.current()

		time.Sleep(10 * period)
		mesh.change(func(k keyring.Key) (keyring.Key, error) { k, _ = keyring.SweepKey(k, time.Now()); return k, nil })
		if mesh.current().State != keyring.KeyExpired {
			t.Fatal("the key is not expired after ten periods, so the test cannot run")
		}

		defer mesh.start()()
		time.Sleep(time.Second)
		mesh.checkRotated(first)
	})
}

func TestRotationWaitsUntilClockJumpIsConfirmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first, stopped := mesh.current(), time.Now()
		time.Sleep(2 * period)
		mesh.clock = clock.New(time.Now)
		must.Do(t, mesh.clock.Load(filepath.Join(mesh.dir, "clock.json"), stopped))

		defer mesh.start()()
		time.Sleep(clock.Hold - time.Minute)
		if mesh.current().ID != first.ID {
			t.Fatal("the key was rotated before the clock jump was confirmed")
		}

		time.Sleep(3 * time.Minute)
		mesh.checkRotated(first)
	})
}

// While the secret store fails, the current key stays unchanged and the successor admits no node. Once the
// store recovers, it receives the same secret.
func TestRotationRetriesWhileSecretStoreFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		metrics := mesh.metrics
		first := mesh.current()
		mesh.setFail("store", errors.New("disk full"))
		defer mesh.start()()

		time.Sleep(period + time.Hour)
		if k := mesh.current(); k.ID != first.ID || k.State != keyring.KeyActive || k.Successor != "" {
			t.Fatalf("current key: state %s, successor %q; want the first key still active and without a successor",
				k.State, k.Successor)
		}
		open, revoked := mesh.proposals()
		if open != 1 || revoked != 0 || len(mesh.onDisk()) != 1 {
			t.Fatalf("%d open proposals, %d revoked, files on disk %v; want 1 open, 0 revoked and 1 file",
				open, revoked, mesh.onDisk())
		}

		if !strings.Contains(mesh.log.String(), "disk full") {
			t.Error("the log does not contain the store's error \"disk full\"")
		}
		if got := mesh.failing(); len(got) != 1 || got[0].Key != first.ID || got[0].Error != "store: disk full" ||
			time.Since(got[0].Since).Round(time.Minute) != time.Hour {
			t.Errorf("Failing = %+v, want one failure of the first key with \"store: disk full\", since an hour ago", got)
		}

		got, err := testutil.GatherAndCount(metrics, "iapmesh_key_rotation_failures_total")
		if err != nil || got != 1 {
			t.Errorf("failure metric: %d series, error %v; want 1 series", got, err)
		}
		if err := testutil.GatherAndCompare(metrics, strings.NewReader(`
# HELP iapmesh_key_rotation_overdue_seconds How long a key that this node rotates has been overdue; 0 if it is not due.
# TYPE iapmesh_key_rotation_overdue_seconds gauge
iapmesh_key_rotation_overdue_seconds{key="edge"} 3600
`), "iapmesh_key_rotation_overdue_seconds"); err != nil {
			t.Error(err)
		}

		if n := strings.Count(mesh.log.String(), "key rotation failed"); n < 40 || n > 110 {
			t.Errorf("failed attempts in an hour = %d, want 40 to 110: retries should back off but not stop", n)
		}
		if log := mesh.log.String(); strings.Count(log, `level=INFO msg="key rotation failed`) != 1 ||
			!strings.Contains(log, `level=WARN msg="key rotation failed`) {
			t.Errorf("want the first failure at INFO, and warnings when it persists:\n%s", log)
		}

		mesh.setFail("store", nil)
		time.Sleep(time.Minute)
		if got := mesh.failing(); len(got) != 0 {
			t.Errorf("Failing after the store recovered = %+v, want none", got)
		}
		time.Sleep(9 * time.Minute)
		mesh.checkRotated(first)
	})
}

// The node may stop, or a response may be lost, between any two steps. The restarted rotator must continue
// with the same secret.
func TestRotationResumesAfterRestartAtAnyStep(t *testing.T) {
	for _, at := range []string{"propose", "propose: lost answer", "store", "store: lost answer", "complete",
		"complete: lost answer"} {
		t.Run(at, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				mesh := newTestMesh(t)
				first := mesh.current()
				mesh.setFail(at, fault.New(fault.Unavailable, "gone"))

				stop := mesh.start()
				time.Sleep(period + 10*time.Second)
				stop()
				if at != "complete: lost answer" && len(mesh.onDisk()) != 1 {
					t.Fatalf("files on disk after the stop = %v, want the one pending secret", mesh.onDisk())
				}

				mesh.setFail(at, nil)
				stop = mesh.start()
				time.Sleep(10 * time.Second)
				stop()
				defer mesh.start()() // a third start must find nothing to do
				time.Sleep(10 * time.Second)

				mesh.checkRotated(first)
				for _, s := range mesh.stored() {
					if s != mesh.stored()[0] {
						t.Error("the secret store received two different secrets for one rotation")
					}
				}
				if _, revoked := mesh.proposals(); revoked != 0 {
					t.Errorf("revoked proposals = %d, want 0", revoked)
				}
			})
		})
	}
}

func TestPendingRotationFromNewerVersionIsLeftAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		id := mesh.current().ID
		newer, err := mesh.sealer.Seal([]byte(`{"version":2}`), []byte("iapmesh/rotate/v1/"+mesh.node.ID+"/"+id))
		must.Do(t, err)
		path := filepath.Join(mesh.dir, "rotate", id+".sealed")
		must.Do(t, os.MkdirAll(filepath.Dir(path), 0o700))
		must.Do(t, os.WriteFile(path, newer, 0o600))

		defer mesh.start()()
		time.Sleep(period + 10*time.Second)

		if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, newer) || len(mesh.stored()) > 0 {
			t.Errorf("the pending file changed or a secret was stored (read error %v), want the rotation left alone", err)
		}
		if !strings.Contains(mesh.log.String(), "written by a newer iapmesh") {
			t.Error("the log does not say that the file was written by a newer iapmesh")
		}
	})
}

func TestLaggingViewDoesNotCauseDuplicateRotation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first := mesh.current()
		mesh.viewLags = true
		defer mesh.start()()

		time.Sleep(period + 10*time.Minute)
		if strings.Contains(mesh.log.String(), "key rotation failed") || len(mesh.onDisk()) != 0 {
			t.Error("the rotator logged a failure or left a file on disk, want it to treat the rotation as complete")
		}

		mesh.mu.Lock()
		mesh.viewLags = false
		mesh.publishView()
		mesh.mu.Unlock()
		time.Sleep(10 * time.Minute)

		mesh.checkRotated(first)
		if len(mesh.stored()) != 1 {
			t.Errorf("the secret store received %d secrets, want 1", len(mesh.stored()))
		}
	})
}

func TestKeyIsRotatedAgainAfterARestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first, backup := mesh.current(), mesh.committed
		defer mesh.start()()
		time.Sleep(period + 10*time.Minute)
		lost := mesh.current()

		mesh.mu.Lock()
		mesh.committed = backup
		mesh.publishView()
		mesh.mu.Unlock()
		time.Sleep(10 * time.Minute)

		if k := mesh.current(); lost.ID == first.ID || k.ID == first.ID || k.ID == lost.ID {
			t.Errorf("key %s was rotated to %s, and after the restore to %s; want three different keys",
				first.ID, lost.ID, k.ID)
		}
	})
}

func TestKeyIsRotatedAgainIfRestoreUndoesRotationUnseenByView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first, restored := mesh.current(), *mesh.committed
		restored.Revision.Epoch++
		mesh.viewLags = true
		defer mesh.start()()
		time.Sleep(period + 10*time.Minute)
		mesh.checkRotated(first)

		mesh.mu.Lock()
		mesh.committed, mesh.viewLags = &restored, false
		mesh.publishView()
		mesh.mu.Unlock()
		time.Sleep(10 * time.Minute)

		mesh.checkRotated(first)
	})
}

// The completion may have to wait for an administrator's approval. The secret store must not be written
// again in the meantime.
func TestDelayedCompletionStoresSecretOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first := mesh.current()
		mesh.setFail("complete", fault.New(fault.Conflict, "it waits for a second administrator"))
		defer mesh.start()()

		time.Sleep(period + time.Hour)
		if mesh.current().ID != first.ID || len(mesh.stored()) != 1 || len(mesh.onDisk()) != 1 {
			t.Errorf("while the completion waits: %d stored secrets, files on disk %v; want 1 of each and the key unchanged",
				len(mesh.stored()), mesh.onDisk())
		}

		mesh.setFail("complete", nil)
		time.Sleep(2 * time.Minute)
		mesh.checkRotated(first)
		if len(mesh.stored()) != 1 {
			t.Errorf("the secret store received %d secrets, want 1", len(mesh.stored()))
		}
	})
}

// Each case changes the key during a rotation. The pending secret stays on disk only if the key is merely
// suspended.
func TestKeyChangeStopsRotationInProgress(t *testing.T) {
	other := keyring.Node{ID: "n-other", State: keyring.NodeActive}
	for name, tc := range map[string]struct {
		change func(k keyring.Key) (keyring.Key, error)
		onDisk int
	}{
		"the key is revoked": {func(k keyring.Key) (keyring.Key, error) {
			after, _, err := keyring.RevokeKey(k, nil,
				keyring.RevokeRequest{Cascade: keyring.CascadeKeep, Now: time.Now()})
			return after, err
		}, 0},
		"its schedule is taken away": {func(k keyring.Key) (keyring.Key, error) {
			return keyring.ScheduleKey(k,
				keyring.Schedule{}, nil)
		}, 0},
		"another node is named": {func(k keyring.Key) (keyring.Key, error) {
			return keyring.ScheduleKey(k, keyring.Schedule{Every: period, Rotator: other.ID}, &other)
		}, 0},
		"the key is suspended": {func(k keyring.Key) (keyring.Key, error) { return keyring.SuspendKey(k, "") }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				mesh := newTestMesh(t)
				first := mesh.current()
				mesh.setFail("complete", fault.New(fault.Unavailable, "no leader"))
				defer mesh.start()()
				time.Sleep(period + time.Second)

				mesh.change(tc.change)
				mesh.setFail("complete", nil)
				time.Sleep(time.Hour)

				if k := mesh.current(); k.ID != first.ID || k.Successor != "" {
					t.Errorf("current key = %+v, want the first key without a successor", k)
				}
				if got := mesh.onDisk(); len(got) != tc.onDisk {
					t.Errorf("files on disk = %v, want %d", got, tc.onDisk)
				}
			})
		})
	}
}

func TestCorruptPendingSecretIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		first := mesh.current()
		mesh.setFail("store", errors.New("away"))
		stop := mesh.start()
		time.Sleep(period + time.Second)
		stop()

		for _, name := range mesh.onDisk() {
			must.Do(t, os.WriteFile(filepath.Join(mesh.dir, "rotate", name), []byte("damaged"), 0o600))
		}

		mesh.setFail("store", nil)
		defer mesh.start()()
		time.Sleep(time.Second)
		mesh.checkRotated(first)
		if open, revoked := mesh.proposals(); open != 0 || revoked != 1 {
			t.Errorf("%d open proposals and %d revoked, want 0 open and the lost one revoked", open, revoked)
		}
	})
}

func TestPendingSecretOfRemovedJobIsDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mesh := newTestMesh(t)
		mesh.setFail("store", errors.New("away"))
		stop := mesh.start()
		time.Sleep(period + time.Second)
		stop()
		if len(mesh.onDisk()) != 1 {
			t.Fatal("want one pending secret on disk before the job is removed")
		}

		r, err := rotate.New(rotate.Config{
			Node: mesh.node.ID, Leader: mesh, Sealer: mesh.sealer, Dir: filepath.Join(mesh.dir, "rotate"),
			Logger: slog.New(slog.DiscardHandler),
			Jobs:   []rotate.Job{{Key: "another", SecretStore: mesh}}, Now: time.Now,
			Keyring: func() *keyring.Snapshot { return nil }, Changed: func() <-chan struct{} { return nil },
		})
		must.Do(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		must.Do(t, r.Run(ctx))

		if left := mesh.onDisk(); len(left) != 0 {
			t.Errorf("files on disk after the job was removed = %v, want none", left)
		}
	})
}
