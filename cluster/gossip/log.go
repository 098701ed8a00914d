package gossip

import (
	"context"
	"log"
	"log/slog"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
)

// newLogger returns a logger that converts memberlist's log lines ("[WARN] memberlist: …") to slog records.
// Unauthenticated clients can trigger these lines, and a node that is down causes several per second, so
// Config.Logger should suppress repeats.
func newLogger(to *slog.Logger, pool string) *log.Logger {
	return log.New(&logWriter{to: to.With("pool", pool)}, "", 0)
}

type logWriter struct {
	to       *slog.Logger
	failures retrylog.Repeats
}

func (w *logWriter) Write(line []byte) (int, error) {
	mark, text, _ := strings.Cut(strings.TrimSpace(string(line)), " ")
	text = strings.TrimPrefix(text, "memberlist: ")
	message, detail, _ := strings.Cut(text[:min(len(text), 500)], ": ")

	var level slog.Level
	switch mark {
	case "[DEBUG]":
		level = slog.LevelDebug
	case "[INFO]":
		level = slog.LevelInfo
	default:
		// memberlist logs [WARN] and [ERR] whenever a member joins or restarts. Gossip is periodic, so a real fault
		// repeats. The first words identify the fault, and the rest of the line may name any member.
		words := strings.Fields(message)
		level = w.failures.Fail(strings.Join(words[:min(len(words), 2)], " "), time.Now())
	}

	w.to.Log(context.Background(), level, "memberlist", "message", message, "detail", detail)
	return len(line), nil
}
