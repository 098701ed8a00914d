package raftstore

import (
	"context"
	"iter"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func errClosed() error { return fault.New(fault.Unavailable, "the store is closed") }

// Get implements store.Reader.
func (s *Store) Get(ctx context.Context, key string) (store.Entry, error) {
	if err := s.readable(); err != nil {
		return store.Entry{}, err
	}
	return s.fsm.state.Get(ctx, key)
}

// List implements store.Reader.
func (s *Store) List(ctx context.Context, prefix string) ([]store.Entry, store.Revision, error) {
	if err := s.readable(); err != nil {
		return nil, store.Revision{}, err
	}
	return s.fsm.state.List(ctx, prefix)
}

// Record implements store.Records.
func (s *Store) Record(_ context.Context, key string) ([]byte, error) {
	e, there := s.fsm.records.Load().Get(key)
	if !there {
		return nil, fault.New(fault.NotFound, "record %q does not exist", key)
	}
	return e.Value, nil
}

// Records implements store.Records.
func (s *Store) Records(ctx context.Context) iter.Seq2[store.Entry, error] {
	return func(yield func(store.Entry, error) bool) {
		for e := range s.fsm.records.Load().All() {
			if err := ctx.Err(); err != nil {
				yield(store.Entry{}, err)
				return
			}
			if !yield(e, nil) {
				return
			}
		}
	}
}

// Wait implements store.Reader.
func (s *Store) Wait(ctx context.Context, at store.Revision) error {
	if err := s.awaitReadable(ctx); err != nil {
		return err
	}
	return s.fsm.state.Wait(ctx, at)
}

// Watch implements store.Reader. It runs on the caller's goroutine and holds nothing while the caller works:
// a slow consumer costs nobody else anything, and resets once it is further behind than the history reaches.
func (s *Store) Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) {
		if err := s.awaitReadable(ctx); err != nil {
			yield(store.Change{}, err)
			return
		}
		s.fsm.state.Watch(ctx, after)(yield)
	}
}
