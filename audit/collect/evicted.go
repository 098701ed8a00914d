package collect

import (
	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// An evicted node may still upload the decisions that it made before learning of its eviction. These limits
// prevent an attacker who controls the node from filling the disk or memory. Usage is counted from the start
// of the aggregator's process.
const (
	maxRemainder        = 1 << 30 // bytes of frames; the default size of a spool
	maxRemainderRuns    = 32
	maxRemainderPending = 8 << 20 // bytes per run awaiting a checkpoint; a node signs one every second
)

// remainder counts what a node has uploaded since it was evicted.
type remainder struct {
	bytes int
	runs  map[audit.Run]bool
}

// admit charges frames to an evicted node's upload limits, and returns Exhausted if they are exceeded. frames
// is nil for a checkpoint. admit returns how many bytes of the run may wait for a checkpoint.
func (a *Aggregator) admit(node string, run audit.Run, frames []byte) (maxPending int, err error) {
	trusted := a.cfg.Trusted == nil || a.cfg.Trusted(node)
	a.mu.Lock()
	defer a.mu.Unlock()
	if trusted {
		delete(a.remainders, node)
		return a.cfg.MaxPending, nil
	}

	r := a.remainders[node]
	if r == nil {
		r = &remainder{runs: map[audit.Run]bool{}}
		a.remainders[node] = r
	}
	if r.bytes+len(frames) > maxRemainder || !r.runs[run] && len(r.runs) == maxRemainderRuns {
		return 0, fault.New(fault.Exhausted,
			"node %s was removed from the mesh, and has uploaded %d bytes in %d runs since: this aggregator "+
				"accepts no more",
			node, r.bytes, len(r.runs))
	}

	r.bytes += len(frames)
	r.runs[run] = true
	return maxRemainderPending, nil
}
