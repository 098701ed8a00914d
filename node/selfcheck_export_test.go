package node

import (
	"context"
	"log/slog"
	"time"

	"github.com/iapmesh/iapmesh/node/state"
)

// SelfCheck is the periodic check of a running node.
type SelfCheck = selfCheck

// NewSelfCheck returns a self-check for a node that has no view.
func NewSelfCheck(running Config, reload func() (Config, error)) *SelfCheck {
	return &selfCheck{running: running, reload: reload, view: func() *state.View { return nil },
		every: time.Millisecond, now: time.Now, logger: slog.New(slog.DiscardHandler)}
}

// Round runs the self-check once.
func (s *selfCheck) Round(ctx context.Context) { s.round(ctx) }

// RereadJoinKey returns the key that the self-check examines, or "".
func RereadJoinKey(key Credential, configIsReread bool) string {
	text, _ := rereadJoinKey(key, configIsReread)
	return text
}
