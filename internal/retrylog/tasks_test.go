package retrylog_test

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
)

func TestOnlyPersistentlyFailingTaskLogsWarning(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		log := retrylog.NewTasks(slog.New(slog.NewTextHandler(&out, nil)))
		failure := errors.New("not the leader")

		for range 90 {
			log.Result(t.Context(), "broken", failure)
			log.Result(t.Context(), "interrupted", failure)
			log.Result(t.Context(), "interrupted", nil)
			time.Sleep(time.Second)
		}

		text := out.String()
		if strings.Count(text, "level=WARN") != 1 ||
			!strings.Contains(text, `level=WARN msg="leader task failed, will retry" task=broken`) {
			t.Errorf("want one warning, about the broken task:\n%s", text)
		}
	})
}
