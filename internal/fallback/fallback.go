// Package fallback fills the optional fields that most Config structs have.
package fallback

import (
	"log/slog"
	"time"
)

// Logger replaces nil by a logger that discards everything.
func Logger(l **slog.Logger) {
	if *l == nil {
		*l = slog.New(slog.DiscardHandler)
	}
}

// Clock replaces nil by time.Now.
func Clock(now *func() time.Time) {
	if *now == nil {
		*now = time.Now
	}
}

// Positive replaces zero or less by a default.
func Positive[T ~int | ~int64](v *T, otherwise T) {
	if *v <= 0 {
		*v = otherwise
	}
}
