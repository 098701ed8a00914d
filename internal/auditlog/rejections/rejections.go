// Package rejections lets an export's sender report records that the receiver dropped although it accepted
// the batch, as in OTLP's partial success. The sender cannot return an error for them, because an error makes
// the exporter send the batch again.
package rejections

import "context"

type key struct{}

// Count returns a context for sending one batch. Calls to [Report] with that context add to *n.
func Count(ctx context.Context, n *int) context.Context { return context.WithValue(ctx, key{}, n) }

// Report tells the caller of [Count], if there is one, how many records the receiver has dropped.
func Report(ctx context.Context, records int) {
	if n, ok := ctx.Value(key{}).(*int); ok {
		*n += records
	}
}
