package control_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// largeMesh is a mesh of many proxies. Its leader runs a round of tasks only when the test triggers one.
type largeMesh struct {
	*fixture
	proxies []*joiner
	next    func(context.Context, bool) ([]string, error)
}

// newLargeMesh writes the proxies' records directly, and then runs the leader's tasks until nothing is left
// to do.
func newLargeMesh(t testing.TB, proxies, regions int, changes ...func(*control.Config)) *largeMesh {
	t.Helper()
	w := &largeMesh{fixture: newFixture(t)}
	for _, change := range changes {
		w.configure(change)
	}
	w.run(func(ctx context.Context) error {
		return w.engine.RunAsLeader(ctx, func(ctx context.Context, term store.Term) error {
			w.Lead(term, func() {})
			<-ctx.Done()
			return nil
		})
	})
	w.awaitLeadership(w.Controller)

	var puts []store.Entry
	for i := range proxies {
		j, now := &joiner{t: t, node: newKey(t), session: newKey(t)}, w.clock.now()
		n := &keyring.Node{ID: j.id(), Name: fmt.Sprint("px-", i), Region: fmt.Sprint("region-", i%regions),
			Roles: []keyring.Role{keyring.RoleProxy}, PublicKey: public(j.node), SessionPublicKey: public(j.session),
			SealingPublicKey: w.firstNode.sealing.PublicKey(), ProvisioningKey: w.boot.ID(), BoundKey: w.boot.ID(),
			State: keyring.NodeActive, EnrolledAt: now, StateSince: now, CertExpiresAt: now.Add(keyring.NodeCertLife),
			Features: feature.Union(feature.All().Names())}
		k, err := keyring.AnnounceSessionKey(*n, n.SessionPublicKey, nil, now)
		must.Do(t, err)
		w.proxies, puts = append(w.proxies, j), append(puts, state.PutNode(n), state.PutSigningKey(&k))
	}
	for batch := range slices.Chunk(puts, store.MaxOps) {
		w.write(batch...)
	}

	w.next = w.Rounds()
	w.settle()
	return w
}

func (w *largeMesh) round(ticked bool) []string {
	w.t.Helper()
	ran, err := w.next(w.t.Context(), ticked)
	must.Do(w.t, err)
	return ran
}

// settle runs rounds until every task has run once without making a commit.
func (w *largeMesh) settle() {
	w.t.Helper()
	for quiet := 0; quiet <= control.MaxTurn; quiet++ {
		before := w.view().Revision
		w.allNodesReport()
		if w.round(true); w.view().Revision != before {
			quiet = 0
		}
	}
}

func TestLargeMeshRunsTasksOnlyWhenDue(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	w := newLargeMesh(t, 300, 2)
	all, _ := w.Rounds()(t.Context(), true)
	if ran := w.round(false); len(ran) > 0 {
		t.Errorf("a round without a tick or a change ran %q, want no tasks", ran)
	}

	var turns []string
	for range 3 {
		ran := w.round(true)
		if turns = append(turns, ran...); len(ran) > 2*len(all)/3 {
			t.Errorf("an idle tick ran %q, want at most two thirds of all tasks", ran)
		}
	}
	for _, name := range all {
		if !slices.Contains(turns, name) {
			t.Errorf("task %q did not run in three ticks", name)
		}
	}

	px := w.proxies[0]
	for range 3 { // repeat, so that the result does not depend on which tasks are due
		w.write(state.PutRevocation(&keyring.Revocation{Kind: keyring.RevokeSession, Value: "s", At: w.clock.now()}))
		if ran := w.round(false); slices.Contains(ran, "update recipient groups") {
			t.Errorf("a commit that changes no node ran %q, want no update of the recipient groups", ran)
		}
		w.round(true)
		w.allNodesReport()
		if ran := w.round(true); !slices.Contains(ran, "record what is in force everywhere") {
			t.Errorf("the round after the nodes' reports ran %q, want it to record what is in force", ran)
		}
	}

	version := w.view().Keyring.Groups[keyring.GroupProxies].Version
	revoked, err := keyring.RevokeNode(*w.node(px), "stolen", w.clock.now())
	must.Do(t, err)
	w.write(state.PutNode(&revoked))
	if w.round(false); w.view().Keyring.Groups[keyring.GroupProxies].Version == version {
		t.Error("the proxies' group key was not rotated after the revocation, want a rotation without waiting for a tick")
	}
	if w.view().Keyring.ActiveSessionKey(px.id()) != nil {
		t.Error("the revoked node's session key is still active, want it revoked without waiting for a tick")
	}
}

func TestLargeMeshRunsTimeBasedTaskWithoutChanges(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, 200, 1)
	w.write(state.PutRevocation(&keyring.Revocation{Kind: keyring.RevokeSession, Value: "s-1", At: w.clock.now(),
		ExpiresAt: w.clock.now().Add(time.Second)}))
	w.settle()

	w.clock.advance(2 * time.Second)
	for range control.MaxTurn {
		w.round(true)
	}
	if w.view().Keyring.Revocations[keyring.RevokeSession]["s-1"] != nil {
		t.Error("the expired revocation is still stored, want it pruned")
	}
}

// BenchmarkRoundWithNothingDue measures an average idle tick of the leader. The budget is 2 ms of CPU time
// per second with 5,000 nodes, and it is currently not met.
func BenchmarkRoundWithNothingDue(b *testing.B) {
	for _, proxies := range []int{500, 5000} {
		b.Run(fmt.Sprint(proxies), func(b *testing.B) {
			w := newLargeMesh(b, proxies, proxies/25)
			before := w.view().Revision
			loopWithCPUTime(b, func() { w.round(true) })
			if w.view().Revision != before {
				b.Error("the leader made a commit, want an idle mesh")
			}
		})
	}
}
