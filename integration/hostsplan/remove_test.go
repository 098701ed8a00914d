package hostsplan_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"testing"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// remove removes one host of the spec, as a subtest, and returns the calls of all removals so far.
func (r rollout) remove(name, wantError string) (calls []string) {
	input := *r.input
	input.Spec.Nodes = map[string]*host{name: input.Spec.Nodes[name]}
	r.input, r.command = &input, "remove"

	r.t.Run(name, func(t *testing.T) {
		r.t = t
		calls = r.run(wantError, "TMPDIR="+r.dir)
	})
	return calls
}

func meshWithLostProxy() *planInput {
	w := newPlanInput("a control aggregator", "up proxy", "lost proxy")
	w.markDown("lost")
	w.rebuild("lost")
	return w
}

func TestRemoveKeepsProxyWhoseNeighborIsDown(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	// Deleting the lost node from the mesh alone would let the next apply remove the last proxy that runs.
	const advice = "these proxies are down: lost. Repair them, or add another proxy first. " +
		"Removals run first, so put up back into hosts until another host has joined."
	wantCalls(t, newRollout(t, meshWithLostProxy()).remove("up", advice))
}

func TestRemoveWithoutLeaderDoesNotWaitForOtherRemovals(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := meshWithLostProxy()
	w.Status = status{}
	r := newRollout(t, w)

	// The test is both the scripts' parent, after which the lock is named, and a removal that holds the lock.
	lock := filepath.Join(r.dir, fmt.Sprintf("iapmesh-terraform-%d-%d.lock", os.Getuid(), os.Getpid()))
	must.Do(t, os.Symlink(strconv.Itoa(os.Getpid()), lock))
	release := time.AfterFunc(time.Minute, func() { _ = os.Remove(lock) })

	wantCalls(t, r.remove("up", "The host was not changed. Start the control nodes, and apply again."))
	if !release.Stop() {
		t.Error("the removal waited for the lock, want it to give up on the mesh first")
	}
}

// Terraform starts the removals of one apply in any order.
func TestRemoveLetsNodeThatIsDownGoFirst(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w, after := meshWithLostProxy(), meshWithLostProxy()
	w.Spec.Timeout = 60
	after.setState("lost", iapmeshv1.NodeState_NODE_STATE_LEFT, time.Hour)
	r := newRollout(t, w)
	r.writeState("after/delete", after)

	var calls []string
	var first sync.WaitGroup
	first.Go(func() { calls = r.remove("up", "") })
	defer first.Wait()
	waittest.NoError(t, "the first removal has asked whether its node may stop", func() error {
		_, err := os.Stat(filepath.Join(r.dir, "checked"))
		return err
	})
	r.remove("lost", "")
	first.Wait()

	wantCalls(t, calls, "iapmesh delete node", "up leave", "up uninstall")
}
