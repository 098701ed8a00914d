package etcdstore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// startupTimeout is how long RunAlone waits for the initial state from etcd.
const startupTimeout = 30 * time.Second

// RunAlone opens a Store, calls f with it, and closes it when f returns. It is for processes other than a
// running node, such as CLI commands. It always sets c.Bootstrap, so it creates an empty state if etcd has
// none.
func RunAlone(ctx context.Context, c Config, f func(context.Context, *Store) error) error {
	c.Bootstrap = true
	s, err := Open(c)
	if err != nil {
		return err
	}

	running, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- s.Run(running) }()

	waiting, cancel := context.WithTimeout(ctx, startupTimeout)
	defer cancel()
	if err = s.Wait(waiting, revision.Revision{Epoch: 1}); err == nil {
		err = f(ctx, s)
	} else if healthErr := s.Healthy(); healthErr != nil {
		err = fmt.Errorf("etcd: %w", healthErr)
	}

	stop()
	return errors.Join(err, <-ended)
}
