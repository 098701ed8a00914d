package e2e_test

import (
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	visitors   = 3                     // concurrent users in each region
	thinkTime  = 25 * time.Millisecond // pause between one user's requests
	writeEvery = 20 * time.Millisecond
	leadWithin = time.Minute // the failover budget is 1.5 s, but a busy machine takes longer; the test logs the actual time
)

// TestKillingLeaderUnderLoadLosesNoWritesOrAuditRecords kills the leader's process with SIGKILL while users browse and administrators
// write.
func TestKillingLeaderUnderLoadLosesNoWritesOrAuditRecords(t *testing.T) {
	m := harness.StartMesh(t)
	leader := m.Leader(t)
	t.Logf("the leader is in %s", leader.Name)

	var survivors []harness.Region
	for _, r := range m.Regions {
		if r.Name != leader.Name {
			survivors = append(survivors, m.In(r.Name))
		}
	}

	// Some users sign in at the leader's region. Each user keeps sending requests to the same region.
	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	var killed atomic.Bool
	var users []*harness.Person
	for _, r := range append(slices.Clone(survivors), leader) {
		for i := range visitors {
			p := m.Person([]string{"ana", "bob", "mallory"}[i%3])
			in := []harness.Region{leader, survivors[0], survivors[1]}[i%3]
			p.SignsIn(in, m.Hosts.Echo)
			users = append(users, p)
			load.Go(func() {
				harness.Every(ctx, thinkTime, func() {
					a, err := p.Tries(r, m.Hosts.Echo, "/hello")
					switch {
					case err == nil && a.Status == http.StatusOK:
					case ctx.Err() != nil, r.Name == leader.Name && killed.Load():
					default:
						t.Errorf("request by %s in %s: status = %d, error %v; want 200: %.300s",
							p.Username, r.Name, a.Status, err, a.Body)
					}
				})
			})
		}
	}

	// Administrators write concurrently. Every acknowledged write must still exist at the end.
	admin := m.Administrator(t)
	writes := &writer{client: admin, addresses: []string{survivors[0].API, survivors[1].API, leader.API}}
	load.Go(func() { harness.Every(ctx, writeEvery, func() { writes.revoke(ctx) }) })
	load.Go(func() { harness.Every(ctx, 5*writeEvery, func() { writes.apply(ctx) }) })

	underLoad := func(who []*harness.Person, requests, more int) {
		t.Helper()
		asked := make([]int, len(who))
		for i, p := range who {
			asked[i] = p.Answered()
		}
		written := writes.count()
		harness.Eventually(t, harness.LoadWithin, "enough requests and writes have completed", func() error {
			for i, p := range who {
				if n := p.Answered() - asked[i]; n < requests {
					return fmt.Errorf("%s was answered %d times, want %d", p.Username, n, requests)
				}
			}
			if n := writes.count() - written; n < more {
				return fmt.Errorf("%d writes, want %d", n, more)
			}
			return nil
		})
	}

	underLoad(users, 30, 40)
	// On a busy machine, another node may have been elected in the meantime, so transfer leadership back.
	harness.Eventually(t, leadWithin, "the original leader leads again", func() error {
		_, err := m.Try("transfer", "leader", leader.Name+"-1")
		return err
	})

	victim := leader.PID
	killed.Store(true)
	at := time.Now()
	if err := syscall.Kill(victim, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}

	harness.Eventually(t, leadWithin, "a write is committed again", func() error {
		if last := writes.last(); last.Before(at) {
			return fmt.Errorf("none began since %s", time.Since(at).Round(time.Millisecond))
		}
		return nil
	})
	t.Logf("from kill -9 of the leader to the first write begun and committed after it: %s",
		writes.firstAfter(at).Sub(at).Round(time.Millisecond))

	underLoad(users[:len(survivors)*visitors], 60, 60)
	stop()
	load.Wait()

	// Restart the killed node with the command that iapmesh dev prints.
	again := time.Now()
	harness.StartProcess(t, m, harness.Binary(t), "run", "--config", filepath.Join(m.Dir, leader.Name, "node.yaml"))
	harness.Eventually(t, harness.DoneWithin, "the killed node is live again", func() error {
		s, err := m.Status()
		if err != nil {
			return err
		}
		for _, n := range s.Nodes {
			if !n.Live || n.Behind > 0 {
				return fmt.Errorf("%s: live %v, %d behind", n.Node.Name, n.Live, n.Behind)
			}
		}
		return nil
	})
	t.Logf("the restarted node was live and had caught up after %.1f s", time.Since(again).Seconds())

	writes.check(t)
	answered := 0
	harness.Eventually(t, harness.DoneWithin, "every acknowledged decision is in the audit log", func() error {
		records, err := m.Audit("--kind", "decision")
		if err != nil {
			return err
		}
		answered = 0
		for _, p := range users {
			answered += len(p.Answers)
			if gone := harness.MissingRecords(records, p.Answers); len(gone) > 0 {
				return fmt.Errorf("%d of %d of one user are missing in %d records", len(gone), len(p.Answers),
					len(records))
			}
		}
		return nil
	})
	t.Logf("%d requests were answered, and all are in the audit log", answered)
	m.VerifiesAuditLog()
}

// writer sends writes to whichever control node is the leader, and records the ones that were acknowledged.
type writer struct {
	client    *profile.Client
	addresses []string

	mu             sync.Mutex
	next           int
	revoked        []string
	applied        []string
	begun          []time.Time // when acknowledged writes began
	done           []time.Time // when the same writes were acknowledged
	unexpectedErrs []error     // errors that a leader change does not explain
}

// write makes one write, trying each control node once, and reports whether it was acknowledged. An
// unacknowledged write may still have been committed, so the test ignores it.
func (w *writer) write(ctx context.Context, call profile.Func) bool {
	began := time.Now()
	for _, address := range w.addresses {
		within, cancel := context.WithTimeout(ctx, 5*time.Second)
		err := w.client.CallNode(within, "", address, call)
		cancel()
		w.mu.Lock()
		switch {
		case err == nil:
			w.begun, w.done = append(w.begun, began), append(w.done, time.Now())
		case !fault.Is(err, fault.Unavailable) && !fault.Is(err, fault.Conflict) && ctx.Err() == nil:
			w.unexpectedErrs = append(w.unexpectedErrs, err)
		}
		w.mu.Unlock()
		if err == nil {
			return true
		}
	}
	return false
}

func (w *writer) name() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.next++
	return fmt.Sprintf("load-%d", w.next)
}

func (w *writer) revoke(ctx context.Context) {
	user := "dev/" + w.name()
	ok := w.write(ctx, func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewRevocationServiceClient(c).Revoke(ctx,
			&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: user}, o...)
		return err
	})
	if ok {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.revoked = append(w.revoked, user)
	}
}

func (w *writer) apply(ctx context.Context) {
	name := w.name()
	spec := fmt.Appendf(nil, `{"kind":"Zone","name":%q}`, name)
	ok := w.write(ctx, func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConfigServiceClient(c).Apply(ctx,
			&iapmeshv1.ApplyRequest{Resources: []*iapmeshv1.Resource{{Kind: "Zone", Name: name, Spec: spec}}}, o...)
		return err
	})
	if ok {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.applied = append(w.applied, name)
	}
}

// last returns the start time of the newest acknowledged write.
func (w *writer) last() time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	var last time.Time
	for _, at := range w.begun {
		if at.After(last) {
			last = at
		}
	}
	return last
}

func (w *writer) count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.done)
}

// firstAfter returns the earliest time at which a write that began after at was acknowledged.
func (w *writer) firstAfter(at time.Time) time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	var first time.Time
	for i, began := range w.begun {
		if began.After(at) && (first.IsZero() || w.done[i].Before(first)) {
			first = w.done[i]
		}
	}
	return first
}

// check verifies that every acknowledged write exists in the mesh.
func (w *writer) check(t *testing.T) {
	t.Helper()
	for _, err := range w.unexpectedErrs {
		t.Errorf("a write failed with an error unrelated to leadership: %v", err)
	}

	have := map[string]bool{}
	err := w.client.Call(t.Context(), func(ctx context.Context, c grpc.ClientConnInterface,
		o ...grpc.CallOption) error {
		revocations, err := iapmeshv1.NewRevocationServiceClient(c).ListRevocations(ctx,
			&iapmeshv1.ListRevocationsRequest{}, o...)
		if err != nil {
			return err
		}
		resources, err := iapmeshv1.NewConfigServiceClient(c).GetResources(ctx,
			&iapmeshv1.GetResourcesRequest{Kind: "Zone"}, o...)
		for _, r := range revocations.GetRevocations() {
			have[r.Revocation.Value] = true
		}
		for _, r := range resources.GetResources() {
			have[r.Name] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	all := append(slices.Clone(w.revoked), w.applied...)
	for _, name := range all {
		if !have[name] {
			t.Errorf("the write of %s was acknowledged, but is missing from the mesh", name)
		}
	}
	t.Logf("all %d acknowledged writes exist", len(all))
}
