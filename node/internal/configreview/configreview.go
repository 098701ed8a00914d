// Package configreview reviews a configuration change for as long as its caller waits.
//
// The released API of package resource takes no context. However, a review calls Change.Changed before each
// search for ineffective rules, and caches only finished searches. This package unwinds the review from that
// callback, as encoding/json unwinds an encoder. A search that has begun runs to the end of its step budget.
package configreview

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// abandoned is the value of the panic that unwinds a review. It never leaves Run.
type abandoned struct{}

// Run is [resource.Configuration.ReviewFindings] with a context. It returns Unavailable if ctx ends.
func Run(ctx context.Context, c *resource.Configuration, ch resource.Change) (found finding.List, err error) {
	defer func() {
		if p := recover(); p != nil && p != (abandoned{}) {
			panic(p)
		}
		if ctx.Err() != nil {
			found, err = nil, Interrupted(ctx)
		}
	}()

	changed := ch.Changed
	ch.Changed = func(ref resource.Ref) bool {
		if ctx.Err() != nil {
			panic(abandoned{})
		}
		return changed(ref)
	}
	return c.ReviewFindings(ch)
}

// Interrupted returns the Unavailable error of an unfinished review if ctx has ended, and otherwise nil.
func Interrupted(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return fault.New(fault.Unavailable, "review the configuration: %w", err)
	}
	return nil
}
