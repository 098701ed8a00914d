package etcdstore_test

import (
	"context"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

// heldLog holds the line that says that a file cannot be written, and so its writer, as a disk that hangs does.
type heldLog struct {
	slog.Handler
	held     func()
	repaired <-chan struct{}
}

func (heldLog) Enabled(context.Context, slog.Level) bool { return true }

func (l heldLog) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, "cannot write the file") {
		l.held()
		<-l.repaired
	}
	return nil
}

func TestChangesArriveWhileTheDiskHangs(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	held, repaired := make(chan struct{}), make(chan struct{})
	defer close(repaired)
	cfg := config(r.ways[0].addr, "/m/", "control-3")
	cfg.SeenFile = filepath.Join(t.TempDir(), "missing", "seen.json")
	cfg.Logger = slog.New(heldLog{slog.DiscardHandler, sync.OnceFunc(func() { close(held) }), repaired})
	node := open(t, cfg)
	commitAll(t, r, put("k", "v"))
	<-held
	mustWait(t, node, commitAll(t, r, put("revocation", "bob")))
}
