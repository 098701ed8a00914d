package control

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/rpctable"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// RoleOf returns the role in the table of calls; empty if a call has none.
func RoleOf(method string) keyring.AdminRole {
	row, _ := rpctable.Of(method)
	return row.Role
}

// Rounds returns what runs one round of the leader's tasks, and names those that it has run.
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

// MaxTurn is after how many ticks each task has run.
const MaxTurn = maxTurn

// MaxOvertaken is how often owners can make an editor's change start over.
const MaxOvertaken = maxOvertaken

// OwnersWait reports whether an owner's change to the configuration would have to wait.
func (c *Controller) OwnersWait() bool { return len(c.configChange) > 0 }
