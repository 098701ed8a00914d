package rollout

import (
	"context"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/control/txn"
)

// Processes lets only one process report for each node. If a data directory or a virtual machine was
// copied, two processes have the keys of one node, and the first one is kept.
type Processes struct {
	silence time.Duration // after which the first one counts as gone
	now     func() time.Time

	mu    sync.Mutex
	nodes map[string]*Process // guarded by mu

	refreshed rate.Sometimes
}

// holderSilence is how long a process may take to report after a prompt. One of 0.3 takes no prompts, and
// reports three times meanwhile.
const holderSilence = 3500 * time.Millisecond

// Process is the report stream of the process that reports for a node.
type Process struct {
	Address string
	Since   time.Time
	started time.Time // the process, by its own clock

	prompt  chan struct{} // has room for one
	heard   chan struct{} // closed and replaced at each report; guarded by holders.mu
	ended   chan struct{} // closed when the stream has ended, or another one has taken its place
	over    bool          // ended is closed; guarded by holders.mu
	refused string        // the address of the last process that was refused; guarded by holders.mu
	at      time.Time     // when; guarded by holders.mu
}

// SecondProcessError refuses a process because another one speaks for the same node.
type SecondProcessError struct {
	Address string    // where the first one calls from
	Since   time.Time // since when this leader has heard it
}

func (e *SecondProcessError) Error() string {
	return "another process is running as this node, at " + e.Address + " since " +
		e.Since.UTC().Format(time.RFC3339) + ": the data directory or the virtual machine was copied. Stop one " +
		"of the two processes; each additional machine must join with its own key"
}

// Unwrap gives the kind.
func (e *SecondProcessError) Unwrap() error {
	return fault.New(fault.Conflict, "another process is running as this node")
}

// hold makes a stream the one that speaks for a node. If there is one already, it waits: until that one has
// ended or was silent for a while, as after a power cut, or until it has proved that its process lives. Then
// this one is refused. The proof is a report that was made after an answer which was given after this call:
// an older one may have waited in the network.
//
// A leader that is new knows of no process, and hears both again at the same time: there the one that was
// started first takes the place of the other, as it was before.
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
			mine := &Process{Address: address, Since: h.now(), started: started, heard: make(chan struct{}),
				ended: make(chan struct{}), prompt: make(chan struct{}, 1)}
			if h.nodes == nil {
				h.nodes = map[string]*Process{}
			}
			h.nodes[node] = mine
			h.mu.Unlock()
			return mine, nil
		}
		h.mu.Unlock()
		for proofs := 0; ; proofs++ {
			if proofs == 2 {
				h.mu.Lock()
				first.refused, first.at = address, h.now()
				h.mu.Unlock()
				return nil, &SecondProcessError{first.Address, first.Since}
			}
			h.mu.Lock()
			heard := first.heard
			h.mu.Unlock()
			wait.Signal(first.prompt)
			silent := time.NewTimer(h.silence)
			select {
			case <-heard:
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

// Heard notes a report of that stream. It is refused if another stream has taken its place.
func (h *Processes) Heard(node string, mine *Process) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if mine.over {
		if now := h.nodes[node]; now != nil && !now.over {
			return &SecondProcessError{now.Address, now.Since}
		}
		return fault.New(fault.Unavailable, "report: the stream was idle for too long")
	}
	close(mine.heard)
	mine.heard = make(chan struct{})
	return nil
}

// Prompted yields whenever the process is to be asked for a report.
func (h *Process) Prompted() <-chan struct{} { return h.prompt }

// PromptAll asks all nodes to report now.
func (h *Processes) PromptAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, held := range h.nodes {
		wait.Signal(held.prompt)
	}
}

// refresh is for those who read the status until each node has reported again, as `audit verify` does: all
// nodes of a small mesh report each second meanwhile.
func (t *Tracker) refresh() {
	if v := t.Source.Load(); v != nil && v.Keyring.CountTrusted() < txn.LargeMesh {
		t.Processes.refreshed.Do(t.Processes.PromptAll)
	}
}

// Release ends what hold has begun.
func (h *Processes) Release(held *Process) {
	h.mu.Lock()
	defer h.mu.Unlock()
	held.end()
}

// end needs holders.mu.
func (h *Process) end() {
	if !h.over {
		h.over = true
		close(h.ended)
	}
}

// copied returns the nodes of which a second process was refused lately, with where both are.
func (h *Processes) copied() map[string]Process {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := map[string]Process{}
	for node, held := range h.nodes {
		if !held.over && held.refused != "" && h.now().Sub(held.at) < copiedFor {
			out[node] = Process{Address: held.Address, Since: held.Since, refused: held.refused, at: held.at}
		}
	}
	return out
}

// copiedFor is how long a refusal is reported: the second process asks again every few seconds.
const copiedFor = 30 * time.Second

// newLeaderFor is how long after an election both processes of a node may come again.
const newLeaderFor = 10 * time.Second

// Hold makes this stream the one that reports for a node. For the leader's own node, only this process may.
func (t *Tracker) Hold(ctx context.Context, node, address string, started time.Time) (*Process, error) {
	if node == t.NodeID && !t.started.IsZero() && !started.Equal(t.started) {
		return nil, &SecondProcessError{"the leader", t.started}
	}
	_, since := t.Leading()
	return t.Processes.hold(ctx, node, address, started, t.Now().Sub(since) < newLeaderFor)
}
