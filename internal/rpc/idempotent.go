package rpc

import "context"

type idempotentKey struct{}

// WithIdempotent marks a call that is safe to cancel and repeat at another node, even if the first node is
// still working on it.
func WithIdempotent(ctx context.Context) context.Context {
	return context.WithValue(ctx, idempotentKey{}, true)
}

// IsIdempotent reports whether ctx was marked by WithIdempotent.
func IsIdempotent(ctx context.Context) bool { return ctx.Value(idempotentKey{}) != nil }
