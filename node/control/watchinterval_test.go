package control_test

import (
	"errors"
	"testing"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestWatchRolloutThrottlesUpdatesInLargeMesh(t *testing.T) {
	t.Parallel()
	f := newBusyFleet(t, 500)
	f.runFor(time.Second, everyProxyReports) // the reports have no revision, so all nodes are behind

	began, sent, enough := time.Now(), 0, errors.New("enough")
	err := f.WatchRollout(t.Context(), f.view().Revision, true, func(*iapmeshv1.Rollout) error {
		if sent++; sent == 2 {
			return enough
		}
		return nil
	})
	if took := time.Since(began); !errors.Is(err, enough) || took < 500*time.Millisecond {
		t.Errorf("WatchRollout sent %d messages in %v and returned %v, want at least 500ms for two messages",
			sent, took, err)
	}
}
