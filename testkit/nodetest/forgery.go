package nodetest

import (
	"context"
	"log/slog"
	"strings"
	"testing"
)

// forgeryCheck is a log handler that fails the test if an aggregator reports an honest node's record as
// forged. Every mesh test thereby also checks that audit.WhoWrites allows what nodes actually write.
type forgeryCheck struct {
	slog.Handler
	t testing.TB
}

func (h forgeryCheck) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelError }
func (h forgeryCheck) WithAttrs([]slog.Attr) slog.Handler           { return h }
func (h forgeryCheck) WithGroup(string) slog.Handler                { return h }

func (h forgeryCheck) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, "audit records that it is not authorized to write") {
		r.Attrs(func(a slog.Attr) bool {
			h.t.Errorf("an aggregator reported an honest node's audit record as forged: %s: %s", r.Message, a)
			return true
		})
	}
	return nil
}
