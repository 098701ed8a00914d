package control

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// RoleOf returns the administrator role that rpctable lists for an RPC, or "" if it lists none.
func RoleOf(method string) keyring.AdminRole {
	row, _ := rpctable.Of(method)
	return row.Role
}

// Rounds returns a function that runs one round of the leader's tasks and returns the names of the tasks
// that ran.
func (c *Controller) Rounds() func(ctx context.Context, ticked bool) (ran []string, err error) {
	r := c.newRounds()
	var ran []string
	for i, t := range r.schedule.tasks {
		r.schedule.tasks[i].run = func(ctx context.Context, v *state.View) error {
			ran = append(ran, t.name)
			return t.run(ctx, v)
		}
	}
	return func(ctx context.Context, ticked bool) ([]string, error) {
		ran = nil
		err := r.next(ctx, ticked)
		return ran, err
	}
}

// MaxTurn is the number of ticks within which every task runs at least once.
const MaxTurn = maxTurn

// MaxOvertaken is how many times owners' changes can restart an editor's change.
const MaxOvertaken = maxOvertaken

// OwnersWait reports whether an owner's change to the configuration would have to wait.
func (c *Controller) OwnersWait() bool { return len(c.configChange) > 0 }
