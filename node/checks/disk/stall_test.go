package disk_test

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/checks/disk"
)

// run runs a watch until the returned function is called.
func run(t *testing.T, w *disk.Watch) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		w.Run(ctx)
	}()
	return func() {
		cancel()
		<-ended
	}
}

func TestSlowOrHangingWritesAreReportedAsStall(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		each    time.Duration // how long each write takes
		trouble string
	}{
		"quick":                              {time.Millisecond, ""},
		"slow, but requests can wait for it": {4500 * time.Millisecond, ""},
		"too slow for any request":           {7 * time.Second, "each write takes over 5s"},
		"does not return":                    {time.Hour, "a write has not returned for over 10s"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var log strings.Builder
				dir, repaired := t.TempDir(), make(chan struct{})
				w := &disk.Watch{Logger: slog.New(slog.NewTextHandler(&log, nil)), BeforeWrite: func(in string) {
					if in == dir {
						select {
						case <-time.After(c.each):
						case <-repaired:
						}
					}
				}}
				disk, other := w.Add(dir), w.Add(filepath.Join(dir, "not yet there"))
				stop := run(t, w)

				time.Sleep(30 * time.Second) // only the watch itself writes during this time
				err := disk.Trouble()
				if (err != nil) != (c.trouble != "") || err != nil && !strings.HasSuffix(err.Error(), dir+" is stalled: "+c.trouble) {
					t.Errorf("Trouble = %v, want %q", err, c.trouble)
				}
				if err := other.Trouble(); err != nil {
					t.Errorf("Trouble of an unaffected directory = %v, want nil", err)
				}

				close(repaired)
				time.Sleep(6 * time.Second)
				if err := disk.Trouble(); err != nil {
					t.Errorf("Trouble after the disk recovered = %v, want nil", err)
				}
				if files, err := os.ReadDir(dir); err != nil || len(files) > 0 {
					t.Errorf("the directory contains %v (error %v), want no leftover probe files", files, err)
				}

				stop()
				if logged := strings.Contains(log.String(), `"a disk has stalled" dir=`+dir); logged != (err != nil) {
					t.Errorf("Trouble was %v, want a log line about the hanging disk exactly if it was not nil; log:\n%s", err, &log)
				}
			})
		})
	}
}

func TestHangingRegisteredWriteIsReportedWhileProbesSucceed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := &disk.Watch{Logger: slog.New(slog.DiscardHandler)}
		stalled := w.Add(t.TempDir())
		defer run(t, w)()

		done := stalled.Writing()
		time.Sleep(disk.HangsAfter - time.Millisecond)
		if err := stalled.Trouble(); err != nil {
			t.Errorf("Trouble before HangsAfter = %v, want nil", err)
		}

		time.Sleep(2 * time.Second)
		if stalled.Trouble() == nil {
			t.Error("Trouble after HangsAfter = nil, want an error")
		}
		done()
	})
}
