// Package fallback sets defaults for the optional fields that most Config structs have.
package fallback

import (
	"log/slog"
	"time"
)

// Logger sets *l to a logger that discards all output, if *l is nil.
func Logger(l **slog.Logger) {
	if *l == nil {
		*l = slog.New(slog.DiscardHandler)
	}
}

// Clock sets *now to time.Now if it is nil.
func Clock(now *func() time.Time) {
	if *now == nil {
		*now = time.Now
	}
}

// Positive sets *v to defaultValue if *v is zero or negative.
func Positive[T ~int | ~int64](v *T, defaultValue T) {
	if *v <= 0 {
		*v = defaultValue
	}
}
