package robustness_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// The faults that an interrupt step can inject.
const (
	cancelCaller = "cancel" // Ctrl-C or a timeout; the client does not retry
	dropResponse = "drop"   // the connection breaks, and the client retries
	crashLeader  = "crash"  // the leader is killed, and the client retries
)

var (
	faults = []string{cancelCaller, dropResponse, crashLeader}
	// faultPoints name the commit after which the fault is injected. If the change has fewer commits, the
	// fault replaces the response.
	faultPoints = []string{"1", "2", "3", "end"}
)

// trial is a prepared change that is ready to be sent, with the means to observe its effect.
type trial struct {
	send profile.Func
	// node, if set, makes the call instead of the owner.
	node *identity.Identity
	// observe describes the objects of the change, and want is the description after exactly one execution.
	observe func() string
	want    string
	// record is an alternative to observe and want: it names a key in the store that each execution writes
	// once. Use it for changes whose repetition leaves no trace, or that the leader also makes on its own.
	record string

	// command is the prefix of the command that a warning suggests if resending the change would complete it.
	// It may be empty.
	command string
	// needsLeader means that no other control node can take over during the change.
	needsLeader bool
	// finish undoes what would disturb later steps, and updates the model. It may be nil.
	finish func()
}

// interrupt makes a change, injects a fault after one of its commits, and checks invariant 4.
// Its arguments are the change, the fault and the fault point.
func (c *cluster) interrupt(args []string) error {
	if !c.hasQuorum() {
		return errNoQuorum
	}

	all := changes()
	ch := all[slices.IndexFunc(all, func(ch change) bool { return ch.name == args[0] })]
	tr := ch.prepare(&fixture{cluster: c, name: fmt.Sprint("step-", c.model.now)})
	if tr == nil {
		return errNotApplicable
	}

	in := &interruption{cluster: c, trial: tr, method: ch.method, fault: args[1],
		held: make(chan *nodetest.Region, 1), resumed: make(chan struct{})}
	in.after, _ = strconv.Atoi(args[2]) // "end" parses as 0, which no commit count matches
	if tr.record != "" {
		tr.observe, tr.want = in.describeWrites, "written 1 times"
	}
	defer c.mesh.OnCommit(in.onCommit)()

	before := tr.observe()
	err := in.call()
	refused := err != nil && !in.cancelled
	switch {
	case fault.Is(err, fault.Internal), refused && fault.Is(err, fault.Unavailable):
		c.t.Fatalf("liveness: the change failed although the mesh has a quorum: %v", err)
	case refused:
		if got := tr.observe(); got != before {
			c.t.Fatalf("atomicity: the change was refused (%v), but the state changed from %q to %q", err, before, got)
		}
	default:
		in.awaitOutcome(before)
	}

	// If a batch size grows, the change would no longer be interrupted halfway.
	if ch.long && in.fault == dropResponse && !refused && in.count().commits < 2 {
		c.t.Fatalf("unexpected error: %s needs only one commit: give it more objects", ch.name)
	}

	if tr.finish != nil {
		tr.finish()
	}
	if refused {
		return err
	}
	return nil
}

// interruption injects one fault into one call.
type interruption struct {
	*cluster
	*trial
	method string
	fault  string
	after  int // the commit after which to inject the fault; 0 replaces the response

	held    chan *nodetest.Region // receives the leader when it waits at the fault point
	resumed chan struct{}         // closed to let the leader continue

	injected  bool
	succeeded bool     // the response that was dropped reported success
	cancelled bool     // the caller has given up, so it does not know the outcome
	crashed   *machine // the killed leader, if it still needs a restart

	mu     sync.Mutex
	counts commitCounts
}

type commitCounts struct {
	commits int // commits made by the change
	writes  int // writes of trial.record by the change's own calls
}

func (in *interruption) count() commitCounts {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.counts
}

func (in *interruption) describeWrites() string {
	return fmt.Sprintf("written %d times", in.count().writes)
}

// onCommit counts the commits of the change, and holds the leader at the fault point. Once the call has
// committed, the commits of the leader's tasks count too, because they may be continuing the change.
func (in *interruption) onCommit(ctx context.Context, leader *nodetest.Region, t store.Txn) {
	keys := slices.Clone(t.Deletes)
	for _, e := range t.Puts {
		keys = append(keys, e.Key)
	}
	keys = slices.DeleteFunc(keys, func(key string) bool { return strings.HasPrefix(key, state.PrefixAuditPending) })
	method, byCall := grpc.Method(ctx)

	in.mu.Lock()
	counts := len(keys) > 0 && (method == in.method || !byCall && in.counts.commits > 0)
	if counts {
		in.counts.commits++
	}
	if method == in.method && slices.Contains(keys, in.record) {
		in.counts.writes++
	}
	hold := counts && in.counts.commits == in.after
	in.mu.Unlock()

	if hold {
		in.held <- leader
		<-in.resumed
	}
}

// call sends the change through the client that the CLI or a node uses, including its retries.
func (in *interruption) call() error {
	ctx, cancel := context.WithTimeout(in.t.Context(), in.patience)
	defer cancel()

	resume := sync.OnceFunc(func() { close(in.resumed) })
	defer resume()

	err := in.callAs(ctx, in.node, func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		if in.injected {
			return in.send(ctx, conn, o...)
		}

		leader, err := in.sendUntilFaultPoint(ctx, conn, o)
		if err != nil {
			return err
		}

		in.injected = true
		switch in.fault {
		case cancelCaller:
			in.cancelled = true
			cancel()
		case crashLeader:
			in.crashAt(leader, resume)
		}
		resume()
		return status.Error(codes.Unavailable, "the test has broken the connection")
	})

	if in.crashed != nil {
		in.must(in.restart([]string{in.crashed.Name}))
	}
	return err
}

// sendUntilFaultPoint makes one attempt, and abandons it at the fault point. It returns the leader if the
// leader is paused between two commits, and an error if the attempt failed on its own.
func (in *interruption) sendUntilFaultPoint(
	ctx context.Context, conn grpc.ClientConnInterface, opts []grpc.CallOption,
) (leader *nodetest.Region, err error) {
	ctx, abandon := context.WithCancel(ctx)
	defer abandon()
	done := make(chan error, 1)
	go func() { done <- in.send(ctx, conn, opts...) }()

	select {
	case err := <-done:
		if err != nil {
			return nil, err
		}
		in.succeeded = true
	case leader = <-in.held:
		abandon()
		<-done
		// Give the cancellation time to arrive. If it is late, the fault only takes effect after a later commit.
		<-time.After(50 * time.Millisecond)
	}

	for _, o := range opts {
		if trailer, ok := o.(grpc.TrailerCallOption); ok {
			*trailer.TrailerAddr = nil // the trailer is lost with the response
		}
	}
	return leader, nil
}

// crashAt kills the leader, and restarts it at once unless another control node can take over.
func (in *interruption) crashAt(leader *nodetest.Region, resume func()) {
	if leader == nil {
		resume() // a task may reach the fault point after the response
		leader = in.leader().Region
	}

	m := in.machine(leader.Name)
	in.killThen(m, resume)
	if in.needsLeader || !in.hasQuorum() {
		in.must(in.restart([]string{m.Name}))
	} else {
		in.crashed = m
	}
}

// awaitOutcome waits until the change has taken effect exactly once. After a cancellation, the change may
// also have had no effect, or need the command that a warning suggests.
func (in *interruption) awaitOutcome(before string) {
	unfinished := in.cancelled && !in.succeeded
	in.eventually("atomicity", func() error {
		got := in.observe()
		if got == in.want || unfinished && got == before {
			return nil
		}

		warnings := in.status().Warnings
		if unfinished && slices.ContainsFunc(warnings, in.completes) {
			unfinished = false
			in.repeat()
		}
		return fmt.Errorf("%q has become %q, want %q\nwarnings: %v", before, got, in.want, warnings)
	})
}

func (in *interruption) completes(w *iapmeshv1.Warning) bool {
	return in.command != "" && strings.HasPrefix(compat.VerbFirst(w.Command), in.command)
}

// repeat sends the change again, as an administrator who follows a warning would.
func (in *interruption) repeat() {
	if err := in.callAs(in.t.Context(), in.node, in.send); err != nil {
		in.t.Fatalf("atomicity: the command %q that the warning suggests failed: %v", in.command, err)
	}
}
