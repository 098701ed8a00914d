package etcdstore_test

import (
	"context"
	"log/slog"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
)

// The command that creates a mesh writes the initial state with RunAlone, and it may be run again.
func TestRunAloneWritesInitialStateToEtcd(t *testing.T) {
	t.Parallel()
	c := etcdstore.Config{Client: clientv3.Config{Endpoints: []string{"http://" + etcdtest.Start(t, etcdtest.Config{}).Address}}, NodeID: "n-1",
		Logger: slog.New(slog.DiscardHandler)}

	for _, want := range []int{0, 1} {
		if err := etcdstore.RunAlone(t.Context(), c, func(ctx context.Context, s *etcdstore.Store) error {
			have, _, err := s.List(ctx, "key/")
			if err != nil || len(have) != want {
				t.Errorf("List returned %d entries, error %v; want %d", len(have), err, want)
			}
			_, err = s.Commit(ctx, store.Txn{Puts: []store.Entry{{Key: "key/a", Value: []byte("1")}}})
			return err
		}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestStandaloneCommandHonorsContextIfEtcdIsUnresponsive(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	c := etcdstore.Config{Client: clientv3.Config{Endpoints: []string{"http://127.0.0.1:1"}}, NodeID: "n-1",
		Logger: slog.New(slog.DiscardHandler)}

	err := etcdstore.RunAlone(ctx, c, func(context.Context, *etcdstore.Store) error {
		t.Error("RunAlone called the function although etcd is unreachable, want no call")
		return nil
	})
	if !fault.Is(err, fault.Unavailable) {
		t.Errorf("RunAlone: got error %v, want Unavailable", err)
	}
}
