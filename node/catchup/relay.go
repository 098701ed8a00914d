package catchup

import (
	"context"
	"fmt"
	"iter"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/state"
)

// newer returns the copy if it is ahead of the engine, and otherwise the engine.
func (c *Copy) newer() store.Reader {
	if f, _ := c.load(); c.isAhead(f) {
		return f.Replica
	}
	return c.cfg.Engine
}

// List is like [store.Reader.List] for the copy or the engine, whichever is ahead.
func (c *Copy) List(ctx context.Context, prefix string) ([]store.Entry, store.Revision, error) {
	return c.newer().List(ctx, prefix)
}

// Watch is like [store.Reader.Watch], but moves between the copy and the engine as one overtakes the other.
func (c *Copy) Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) {
		for c.watchUntilOvertaken(ctx, &after, yield) {
			continue
		}
	}
}

// watchUntilOvertaken yields the changes of the newer reader, and advances after. It reports whether the
// watch must continue with another reader.
func (c *Copy) watchUntilOvertaken(
	ctx context.Context, after *store.Revision, yield func(store.Change, error) bool,
) bool {
	reader := c.newer()
	watch, stop := context.WithCancel(ctx)
	defer stop()

	go func() {
		defer stop()
		_ = c.await(watch, reader != c.cfg.Engine, func() bool { return c.newer() != reader })
	}()

	for change, err := range reader.Watch(watch, *after) {
		if err != nil && reader != c.cfg.Engine {
			<-watch.Done() // the copy was closed, and is about to be replaced
		}
		if err != nil && watch.Err() != nil && ctx.Err() == nil {
			return true
		}

		if !yield(change, err) || err != nil {
			return false
		}
		*after = change.Revision
	}
	return false
}

// await blocks until done reports true. It checks after each change of the copy, and with orEngine also after
// each change of the engine.
func (c *Copy) await(ctx context.Context, orEngine bool, done func() bool) error {
	for {
		var engineChanged <-chan struct{}
		if orEngine {
			engineChanged = c.cfg.Views.Changed()
		}
		_, copyChanged := c.load()
		if done() {
			return nil
		}

		select {
		case <-engineChanged:
		case <-copyChanged:
		case <-ctx.Done():
			return fmt.Errorf("wait for a view: %w", context.Cause(ctx))
		}
	}
}

// WaitRevision returns a view of the engine or the copy, once one of them has reached revision at. relayed is
// true if Watch may have read that revision from the copy.
func (c *Copy) WaitRevision(ctx context.Context, at store.Revision) (v *state.View, relayed bool, err error) {
	hasRevision := func(views *state.Source) bool {
		v = views.Load()
		return v != nil && !v.Revision.Before(at)
	}

	err = c.await(ctx, true, func() bool {
		f, _ := c.load()
		return hasRevision(c.cfg.Views) || f != nil && hasRevision(f.views)
	})
	return v, !at.IsZero() && !c.latest().Before(at), err
}
