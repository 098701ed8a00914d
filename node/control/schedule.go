package control

import (
	"slices"

	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// trigger is a set of events after which a task runs. It only makes the task run sooner: each task also runs
// in its turn, so a trigger that is missing costs at most maxTurn ticks. See docs/decisions/0081.
type trigger uint16

const (
	onTick        trigger = 1 << iota // for tasks whose cost does not grow with the mesh
	onView                            // any new view
	onNodes                           // the record of a node has changed
	onDistrust                        // that of a node which is or was revoked or quarantined
	onSigningKeys                     // the record of a signing key
	onGroups                          // that of a recipient group
	onAcks                            // a node has reported another revision
	onNews                            // a node has begun to report, or reports other features or addresses
	// atOnce runs the task with the view that triggers it, and not at the next tick. It is for what a revocation
	// needs.
	atOnce

	inTurn trigger = 0 // for tasks that only time makes due
)

// maxTurn is after how many ticks a task of the largest mesh runs without a trigger.
const maxTurn = 10

// schedule decides which tasks a round runs. In a small mesh, a round costs little, and runs all.
type schedule struct {
	tasks   []task
	pending []bool // by task: it has to run
	ticks   int
	turn    int // ticks between two runs without a trigger; 0: the mesh is small
	view    *state.View
	heard   rollout.Heard
}

func newSchedule(tasks []task) *schedule {
	return &schedule{tasks: tasks, pending: make([]bool, len(tasks))}
}

// observe notes what has happened since the last round. The turns of the tasks are spread over the ticks.
func (s *schedule) observe(v *state.View, heard rollout.Heard, ticked bool) {
	first, events := s.view == nil, s.events(v, heard, ticked)
	s.view, s.heard, s.turn = v, heard, min(v.Keyring.CountTrusted()/txn.LargeMesh, maxTurn)
	if ticked {
		s.ticks++
	}
	for i, t := range s.tasks {
		if first || s.small() || t.when&events != 0 || ticked && (s.ticks+i)%s.turn == 0 {
			s.pending[i] = true
		}
	}
}

func (s *schedule) events(v *state.View, heard rollout.Heard, ticked bool) (events trigger) {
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
	add(onAcks, heard.Acks != s.heard.Acks)
	add(onNews, heard.News != s.heard.News)
	return events
}

func (s *schedule) small() bool { return s.turn == 0 }

// run calls do for each task that is due. One for which do returns false stays due.
func (s *schedule) run(ticked bool, do func(task) (done bool)) {
	for i, t := range s.tasks {
		if s.pending[i] && (ticked || s.small() || t.when&atOnce != 0) {
			s.pending[i] = !do(t)
		}
	}
}
