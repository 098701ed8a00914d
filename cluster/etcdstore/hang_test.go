package etcdstore_test

import (
	"context"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// blockingLogHandler blocks on the log message that reports a failed file write. That blocks the writing
// goroutine, as a hanging disk would.
type blockingLogHandler struct {
	slog.Handler
	held     func()
	repaired <-chan struct{}
}

func (blockingLogHandler) Enabled(context.Context, slog.Level) bool { return true }

func (l blockingLogHandler) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, "cannot save the last etcd revision") {
		l.held()
		<-l.repaired
	}
	return nil
}

func TestChangesAreDeliveredWhileDiskHangs(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	held, repaired := make(chan struct{}), make(chan struct{})
	defer close(repaired)

	cfg := config(r.proxies[0].addr, "/m/", "control-3")
	cfg.SeenFile = filepath.Join(t.TempDir(), "missing", "seen.json")
	cfg.Logger = slog.New(blockingLogHandler{slog.DiscardHandler, sync.OnceFunc(func() { close(held) }), repaired})
	node := open(t, cfg)

	commitAll(t, r, txntest.Put("k", "v"))
	<-held
	txntest.Wait(t, node, commitAll(t, r, txntest.Put("revocation", "bob")))
}

// A revocation that reaches a partitioned leader must fail, so that the client can try the next leader.
func TestRequestsFailWhileEtcdIsUnreachable(t *testing.T) {
	t.Parallel()
	link := newTCPProxy(t, etcdtest.Start(t, etcdtest.Config{}).Address)
	cfg := config(link.addr, "/m/", "control-1")
	cfg.LeaseTTL = time.Second
	node := open(t, cfg)
	link.Cut()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	var requests sync.WaitGroup
	for name, request := range map[string]func() error{
		"Record": func() error { _, err := node.Record(ctx, "sign-in"); return err },
		"Commit": func() error { _, err := node.Commit(ctx, txntest.Put("revocation", "bob")); return err },
		"Sync":   func() error { _, err := node.Sync(ctx); return err },
	} {
		requests.Go(func() {
			if err := request(); !fault.Is(err, fault.Unavailable) || ctx.Err() != nil {
				t.Errorf("%s: got error %v, want Unavailable before the caller's deadline", name, err)
			}
		})
	}
	requests.Wait()
}
