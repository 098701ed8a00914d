package rollout

import (
	"context"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/control/txn"
)

// Processes ensures that only one process reports for each node. If a data directory or a virtual machine is
// copied, two processes share one node's keys. The first process is kept and the second is refused.
type Processes struct {
	silence time.Duration // timeout after which the first process is considered gone
	now     func() time.Time

	mu    sync.Mutex
	nodes map[string]*Process // guarded by mu

	refreshed rate.Sometimes
}

// holderSilence is how long a process may take to report after a prompt.
const holderSilence = 3500 * time.Millisecond

// Process is the report stream of the process that reports for a node.
type Process struct {
	Address string
	Since   time.Time
	started time.Time // process start time, by its own clock

	prompt    chan struct{} // buffered with capacity 1
	heard     chan struct{} // closed and replaced on each report; guarded by Processes.mu
	ended     chan struct{} // closed when the stream ends or is replaced
	over      bool          // whether ended is closed; guarded by Processes.mu
	refused   string        // address of the last refused process; guarded by Processes.mu
	refusedAt time.Time     // time of the last refusal; guarded by Processes.mu
}

// SecondProcessError is returned when another process is already reporting for the same node.
type SecondProcessError struct {
	Address string    // address of the first process
	Since   time.Time // when the first process connected to this leader
}

func (e *SecondProcessError) Error() string {
	return "another process is running as this node, at " + e.Address + " since " +
		phrase.Time(e.Since) + ": the data directory or the virtual machine was copied. Stop one " +
		"of the two processes; each additional machine must join with its own key"
}

// Unwrap returns an error of kind Conflict.
func (e *SecondProcessError) Unwrap() error {
	return fault.New(fault.Conflict, "another process is running as this node")
}

// hold registers a stream as the one that reports for a node. If the node already has a stream, hold waits
// until that stream ends or times out, as after a power cut, and then replaces it. If the existing process
// proves to be alive, hold returns a SecondProcessError. The proof takes two reports: the first may have been
// delayed in the network, but the second is sent only after the leader has responded to the first.
//
// After an election, the new leader knows of neither process, and both reconnect at the same time. If
// newLeader is set, the process that started first therefore wins, as it did under the previous leader.
func (h *Processes) hold(
	ctx context.Context, node, address string, started time.Time, newLeader bool,
) (*Process, error) {
	for {
		h.mu.Lock()
		first := h.nodes[node]
		if first != nil && newLeader && started.Before(first.started) {
			first.end()
		}

		if first == nil || first.over {
			process := &Process{Address: address, Since: h.now(), started: started, heard: make(chan struct{}),
				ended: make(chan struct{}), prompt: make(chan struct{}, 1)}
			if h.nodes == nil {
				h.nodes = map[string]*Process{}
			}
			h.nodes[node] = process
			h.mu.Unlock()
			return process, nil
		}
		h.mu.Unlock()

		for proofs := 0; ; proofs++ {
			if proofs == 2 {
				h.mu.Lock()
				first.refused, first.refusedAt = address, h.now()
				h.mu.Unlock()
				return nil, &SecondProcessError{first.Address, first.Since}
			}

			h.mu.Lock()
			nextReport := first.heard
			h.mu.Unlock()

			wait.Signal(first.prompt)
			silent := time.NewTimer(h.silence)
			select {
			case <-nextReport:
				silent.Stop()
				continue
			case <-first.ended:
			case <-silent.C:
				h.Release(first)
			case <-ctx.Done():
				silent.Stop()
				return nil, ctx.Err()
			}
			silent.Stop()
			break
		}
	}
}

// Heard records a report on the stream of process. It returns an error if the stream has timed out or been
// replaced.
func (h *Processes) Heard(node string, process *Process) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if process.over {
		if current := h.nodes[node]; current != nil && !current.over {
			return &SecondProcessError{current.Address, current.Since}
		}
		return fault.New(fault.Unavailable, "report: the stream was idle for too long")
	}
	close(process.heard)
	process.heard = make(chan struct{})
	return nil
}

// Prompted returns a channel that receives a value whenever the process should be asked for a report.
func (h *Process) Prompted() <-chan struct{} { return h.prompt }

// PromptAll asks all nodes to report now.
func (h *Processes) PromptAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, held := range h.nodes {
		wait.Signal(held.prompt)
	}
}

// refresh prompts all nodes of a small mesh to report, at most once a second. This speeds up clients that
// poll the status until every node has reported again, such as `verify audit`.
func (t *Tracker) refresh() {
	if v := t.Source.Load(); v != nil && v.Keyring.CountTrusted() < txn.LargeMesh {
		t.Processes.refreshed.Do(t.Processes.PromptAll)
	}
}

// Release gives up a stream that was registered with Hold.
func (h *Processes) Release(held *Process) {
	h.mu.Lock()
	defer h.mu.Unlock()
	held.end()
}

// end marks the stream as ended. The caller must hold Processes.mu.
func (h *Process) end() {
	if !h.over {
		h.over = true
		close(h.ended)
	}
}

// copied returns the nodes for which a second process was recently refused, with the addresses of both
// processes.
func (h *Processes) copied() map[string]Process {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := map[string]Process{}
	for node, held := range h.nodes {
		if !held.over && held.refused != "" && h.now().Sub(held.refusedAt) < copiedFor {
			out[node] = Process{Address: held.Address, Since: held.Since,
				refused: held.refused, refusedAt: held.refusedAt}
		}
	}
	return out
}

// copiedFor is how long a refused process is reported as a duplicate. A duplicate that is still running
// retries every few seconds.
const copiedFor = 30 * time.Second

// newLeaderFor is how long after an election both processes of a duplicated node may still be reconnecting.
const newLeaderFor = 10 * time.Second

// Hold registers the caller's stream as the one that reports for a node. Only the leader's own process may
// report for the leader's node.
func (t *Tracker) Hold(ctx context.Context, node, address string, started time.Time) (*Process, error) {
	if node == t.NodeID && !t.started.IsZero() && !started.Equal(t.started) {
		return nil, &SecondProcessError{"the leader", t.started}
	}
	_, since := t.Leading()
	return t.Processes.hold(ctx, node, address, started, t.Now().Sub(since) < newLeaderFor)
}
