package etcdstore_test

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// withoutPrevKV is a stream whose watch events lack their previous values.
type withoutPrevKV struct{ grpc.ClientStream }

func (s withoutPrevKV) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if resp, ok := m.(*pb.WatchResponse); ok {
		for _, e := range resp.Events {
			e.PrevKv = nil
		}
	}
	return err
}

func dropPrevKV(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	return withoutPrevKV{stream}, err
}

// etcd omits the previous values of a commit that races with the start of a watch.
func TestMissingPrevKVDoesNotResetWatches(t *testing.T) {
	t.Parallel()
	cfg := config(etcdtest.Start(t, etcdtest.Config{}).Address, "/m/", "control-1")
	cfg.Client.DialOptions = append(cfg.Client.DialOptions, grpc.WithChainStreamInterceptor(dropPrevKV))
	m := open(t, cfg)

	before := m.Revision()
	rev := txntest.Commit(t, m, txntest.Put("k", "v"))

	for change, err := range m.Watch(t.Context(), before) {
		if err != nil || change.Reset || change.Revision != rev {
			t.Errorf("first change = %+v, %v; want the commit at %v, without a reset", change, err, rev)
		}
		break
	}
}
