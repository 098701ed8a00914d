package retrylog_test

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
)

func TestRepeatedMessageIsLoggedOncePerMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := retrylog.Limit(slog.New(slog.NewTextHandler(&out, &slog.HandlerOptions{Level: slog.LevelDebug})))

		for i := range 120 {
			log.Warn("disk fails", "error", fmt.Sprint("attempt ", i))
			time.Sleep(time.Second)
		}
		log.Warn("disk fails")

		if lines := strings.Count(out.String(), "\n"); lines != 3 ||
			strings.Count(out.String(), "repeated=59") != 2 {
			t.Errorf("two minutes of failures logged %d lines, want 3, two of them with repeated=59:\n%s", lines, &out)
		}

		out.Reset()
		for range 3 {
			for _, peer := range []string{"ctl-2", "ctl-3"} {
				log.With("peer", peer).Warn("no answer")
			}
			log.Debug("details")
		}

		if lines := strings.Count(out.String(), "\n"); lines != 5 {
			t.Errorf("want a line for each peer and all debug lines, got:\n%s", &out)
		}
	})
}

func TestFloodOfDistinctMessagesIsRateLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := retrylog.Limit(slog.New(slog.NewTextHandler(&out, nil)))

		for i := range 10_000 {
			log.Warn("memberlist", "message", fmt.Sprint("hello ", i))
		}

		if lines := strings.Count(out.String(), "\n"); lines > 201 {
			t.Errorf("10,000 distinct messages logged %d lines, want at most 201", lines)
		}
	})
}
