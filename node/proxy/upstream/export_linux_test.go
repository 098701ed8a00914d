package upstream

import "context"

// HalfOpenWorks exports halfOpenWorks for tests.
func HalfOpenWorks(ctx context.Context) bool { return halfOpenWorks(ctx) }
