package gossip

import (
	"context"
	"log"
	"log/slog"
	"strings"
)

// newLogger returns a logger that converts memberlist's log lines ("[WARN] memberlist: …") to slog records.
// Unauthenticated clients can trigger these lines, and a node that is down causes several per second, so
// Config.Logger should suppress repeats.
func newLogger(to *slog.Logger, pool string) *log.Logger {
	return log.New(&logWriter{to: to.With("pool", pool)}, "", 0)
}

type logWriter struct{ to *slog.Logger }

func (w *logWriter) Write(line []byte) (int, error) {
	mark, text, _ := strings.Cut(strings.TrimSpace(string(line)), " ")
	level := slog.LevelWarn // also for [ERR], which is often a peer's fault and is never fatal
	switch mark {
	case "[DEBUG]":
		level = slog.LevelDebug
	case "[INFO]":
		level = slog.LevelInfo
	}
	text = strings.TrimPrefix(text, "memberlist: ")
	message, detail, _ := strings.Cut(text[:min(len(text), 500)], ": ")
	w.to.Log(context.Background(), level, "memberlist", "message", message, "detail", detail)
	return len(line), nil
}
