package raftstore_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// op is one operation on one key: a write of value, or a read.
type op struct {
	key, value string
	write      bool
}

// registers is the porcupine model: every key must behave as a single register for all clients.
var registers = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, o := range history {
			key := o.Input.(op).key
			byKey[key] = append(byKey[key], o)
		}
		var parts [][]porcupine.Operation
		for _, part := range byKey {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		in := input.(op)
		if in.write {
			return true, in.value
		}
		return output.(string) == state.(string), state
	},
}

// recorder collects the operations that clients observed, for porcupine.
type recorder struct {
	mu      sync.Mutex
	start   time.Time
	history []porcupine.Operation
	unknown int
}

func (r *recorder) now() int64 { return int64(time.Since(r.start)) }

func (r *recorder) add(client int, in op, call int64, out string, ret int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if ret == math.MaxInt64 {
		r.unknown++
	}
	r.history = append(r.history, porcupine.Operation{ClientId: client, Input: in, Call: call, Output: out,
		Return: ret})
}

// awaitOperations waits until the given number of further operations has been recorded.
func (r *recorder) awaitOperations(t *testing.T, by int) {
	t.Helper()
	count := func() int {
		r.mu.Lock()
		defer r.mu.Unlock()
		return len(r.history)
	}
	before := count()
	waittest.Eventually(t, "enough further operations are recorded", func() bool { return count() >= before+by })
}

// Clients write and read at random members while leaders are cut off and deposed. Reads use the sequence
// that the store's contract calls linearizable: Sync at the leader, then Wait and Get at any member.
func TestReadsAreLinearizableUnderLeaderChanges(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 3, fastTiming)
	ctx, stop := context.WithCancel(t.Context())
	rec := &recorder{start: time.Now()}

	var wg sync.WaitGroup
	for client := range 6 {
		wg.Go(func() {
			pace := time.NewTicker(2 * time.Millisecond) // pace the calls, because most reach a follower and fail at once
			defer pace.Stop()
			for i := 0; ctx.Err() == nil; i++ {
				at := g.members[rand.IntN(3)]
				key := fmt.Sprint("k/", rand.IntN(3))
				if rand.IntN(2) == 0 {
					rec.write(ctx, t, client, at, op{key: key, value: fmt.Sprint(client, ".", i), write: true})
				} else {
					rec.read(ctx, t, client, at, g.members[rand.IntN(3)], op{key: key})
				}
				<-pace.C
			}
		})
	}

	changes := 0
	for range 3 {
		leader := g.leader()
		g.net.Cut(leader.addr)
		g.leader(leader)
		g.net.Heal(leader.addr)
		changes++
		rec.awaitOperations(t, 200)
		if err := g.leader().TransferLeadership(ctx); err == nil {
			changes++
		}
	}

	rec.awaitOperations(t, 200)
	stop()
	wg.Wait()

	result, info := porcupine.CheckOperationsVerbose(registers, rec.history, 10*time.Minute)
	if result != porcupine.Ok {
		t.Errorf("linearizability check of %d operations = %s, want Ok", len(rec.history), result)
		if err := porcupine.VisualizePath(registers, info, t.ArtifactDir()+"/history.html"); err != nil {
			t.Logf("cannot write the visualization: %v", err)
		}
	}
	t.Logf("%d operations, %d in doubt, %d changes of leader", len(rec.history), rec.unknown, changes)
}

func (r *recorder) write(ctx context.Context, t *testing.T, client int, at *member, in op) {
	call := r.now()
	_, err := at.Commit(ctx, txntest.Put(in.key, in.value))
	var elsewhere *raftstore.NotLeaderError
	switch {
	case err == nil:
		r.add(client, in, call, "", r.now())
	case errors.Is(err, store.ErrInDoubt):
		r.add(client, in, call, "", math.MaxInt64) // the write may take effect at any later time
	case !errors.As(err, &elsewhere) && ctx.Err() == nil:
		t.Errorf("Commit: got error %v, want success, ErrInDoubt or NotLeaderError", err)
	}
}

func (r *recorder) read(ctx context.Context, t *testing.T, client int, leader, at *member, in op) {
	call := r.now()
	rev, err := leader.Sync(ctx)
	if err != nil {
		return // usually because this member is not the leader
	}

	short, cancel := context.WithTimeout(ctx, time.Second) // the member that is read may be cut off
	defer cancel()
	if err := at.Wait(short, rev); err != nil {
		return
	}

	e, err := at.Get(ctx, in.key)
	if err != nil && !fault.Is(err, fault.NotFound) {
		if ctx.Err() == nil {
			t.Errorf("Get: got error %v, want a value or NotFound", err)
		}
		return
	}
	r.add(client, in, call, string(e.Value), r.now())
}
