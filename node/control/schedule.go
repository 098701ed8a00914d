package control

import (
	"slices"

	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// trigger is a set of events that cause a task to run. Triggers only make a task run sooner. Every task also
// runs periodically, so a missing trigger delays it by at most maxTurn ticks. See docs/decisions/0081.
type trigger uint16

const (
	onTick        trigger = 1 << iota // every tick; for tasks whose cost does not grow with the mesh
	onView                            // there is a new view
	onNodes                           // a node record has changed
	onDistrust                        // the record of a node that is or was revoked or quarantined has changed
	onSigningKeys                     // a signing key has changed
	onGroups                          // a recipient group has changed
	onAcks                            // a node has reported a new revision
	onNews                            // a node has started reporting, or reported new features or addresses
	// immediate runs the task as soon as a view triggers it, instead of at the next tick. It is for tasks that
	// a revocation depends on.
	immediate

	periodic trigger = 0 // no trigger; for tasks that depend only on time
)

// maxTurn is the maximum number of ticks between two runs of a task. It applies to the largest meshes.
const maxTurn = 10

// schedule decides which tasks run in each round. In a small mesh, rounds are cheap, so every round runs all
// tasks.
type schedule struct {
	tasks   []task
	pending []bool // whether each task is due, indexed like tasks
	ticks   int
	turn    int // ticks between periodic runs; 0 in a small mesh
	view    *state.View
	heard   rollout.Heard
}

func newSchedule(tasks []task) *schedule {
	return &schedule{tasks: tasks, pending: make([]bool, len(tasks))}
}

// observe marks tasks as pending based on the events since the last round. Periodic runs are staggered across
// ticks.
func (s *schedule) observe(v *state.View, counts rollout.Heard, ticked bool) {
	first, events := s.view == nil, s.events(v, counts, ticked)
	s.view, s.heard, s.turn = v, counts, min(v.Keyring.CountTrusted()/txn.LargeMesh, maxTurn)
	if ticked {
		s.ticks++
	}
	for i, t := range s.tasks {
		if first || s.small() || t.when&events != 0 || ticked && (s.ticks+i)%s.turn == 0 {
			s.pending[i] = true
		}
	}
}

func (s *schedule) events(v *state.View, counts rollout.Heard, ticked bool) (events trigger) {
	if s.view == nil {
		return 0
	}

	add := func(t trigger, happened bool) {
		if happened {
			events |= t
		}
	}

	add(onTick, ticked)
	add(onView, v != s.view)
	add(onNodes, !v.Keyring.SameNodes(s.view.Keyring))
	add(onDistrust, events&onNodes != 0 &&
		!slices.Equal(v.Keyring.DistrustedNodes(), s.view.Keyring.DistrustedNodes()))
	add(onSigningKeys, !v.Keyring.SameSigningKeys(s.view.Keyring))
	add(onGroups, !v.Keyring.SameGroups(s.view.Keyring))
	add(onAcks, counts.Acks != s.heard.Acks)
	add(onNews, counts.News != s.heard.News)
	return events
}

func (s *schedule) small() bool { return s.turn == 0 }

// run calls do for each task that is due. A task remains due if do returns false.
func (s *schedule) run(ticked bool, do func(task) (done bool)) {
	for i, t := range s.tasks {
		if s.pending[i] && (ticked || s.small() || t.when&immediate != 0) {
			s.pending[i] = !do(t)
		}
	}
}
