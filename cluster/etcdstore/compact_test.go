package etcdstore_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// writeLongHistory makes a store the leader, and commits enough revisions that its history counts as long.
func writeLongHistory(t *testing.T, cfg etcdstore.Config) (m runningStore, first, last int64) {
	t.Helper()
	cfg.History = 2
	m = open(t, cfg)
	go m.RunAsLeader(t.Context(), func(ctx context.Context, _ store.Term) error {
		<-ctx.Done()
		return nil
	})
	first = int64(txntest.Commit(t, m, txntest.Put("k", "first")).Index)
	for range 210 {
		last = int64(txntest.Commit(t, m, txntest.Put("k", "later")).Index)
	}
	return m, first, last
}

func isCompacted(t *testing.T, etcd *clientv3.Client, revision int64) bool {
	t.Helper()
	_, err := etcd.Get(t.Context(), "/m/data/k", clientv3.WithRev(revision))
	return errors.Is(err, rpctypes.ErrCompacted)
}

// withUser enables etcd's authentication with the user that docs/deploying.md describes, and adds its
// credentials to cfg.
func withUser(t *testing.T, addr string, cfg etcdstore.Config) etcdstore.Config {
	t.Helper()
	c, ctx := rawClient(t, addr), t.Context()
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	for _, name := range []string{"root", "iapmesh"} {
		must(c.RoleAdd(ctx, name))
		must(c.UserAdd(ctx, name, "password"))
		must(c.UserGrantRole(ctx, name, name))
	}
	must(c.RoleGrantPermission(ctx, "iapmesh", "/m/", "/m0", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(c.AuthEnable(ctx))
	cfg.Client.Username, cfg.Client.Password = "iapmesh", "password"
	return cfg
}

func TestLeaderCompactsDedicatedEtcd(t *testing.T) {
	t.Parallel()
	addr := etcdtest.Start(t, etcdtest.Config{}).Address
	etcd := rawClient(t, addr)

	m, _, last := writeLongHistory(t, config(addr, "/m/", "control-1"))
	waittest.Eventually(t, "old revisions are compacted", func() bool { return isCompacted(t, etcd, last-4) })
	if isCompacted(t, etcd, last-1) || m.Uncompacted() != nil {
		t.Errorf("want the latest revisions kept and no warning; Uncompacted() = %v", m.Uncompacted())
	}
	txntest.Wait(t, m, txntest.Commit(t, m, txntest.Put("k", "after")))
}

func TestSharedEtcdIsReportedButNotCompacted(t *testing.T) {
	t.Parallel()
	for _, key := range []string{"/a", "/registry/pods"} { // keys that sort before and after the mesh's prefix
		t.Run(key, func(t *testing.T) {
			t.Parallel()
			addr := etcdtest.Start(t, etcdtest.Config{}).Address
			etcd := rawClient(t, addr)
			if _, err := etcd.Put(t.Context(), key, "x"); err != nil {
				t.Fatal(err)
			}

			m, first, last := writeLongHistory(t, config(addr, "/m/", "control-1"))
			waittest.Eventually(t, "Uncompacted reports a warning", func() bool { return m.Uncompacted() != nil })
			if isCompacted(t, etcd, first) {
				t.Error("the leader compacted an etcd that another client uses, want the history kept")
			}

			if _, err := etcd.Compact(t.Context(), last); err != nil {
				t.Fatal(err)
			}
			waittest.Eventually(t, "the warning is cleared", func() bool { return m.Uncompacted() == nil })
		})
	}
}

func TestUncompactedHistoryIsReportedIfEtcdUserCannotCompact(t *testing.T) {
	t.Parallel()
	addr := etcdtest.Start(t, etcdtest.Config{}).Address
	m, _, _ := writeLongHistory(t, withUser(t, addr, config(addr, "/m/", "control-1")))
	waittest.Eventually(t, "Uncompacted reports a warning", func() bool { return m.Uncompacted() != nil })
}

// The interceptor answers as etcd 3.5.28 and 3.6.0 do: https://github.com/etcd-io/etcd/issues/21663.
func TestMemberProblemsAreReportedWithoutStatusPermission(t *testing.T) {
	t.Parallel()
	addr := etcdtest.Start(t, etcdtest.Config{}).Address
	cut := newTCPProxy(t, "").addr
	cfg := config(addr, "/m/", "control-1")
	cfg.Client.Endpoints = append(cfg.Client.Endpoints, cut)
	cfg.Client.DialOptions = append(cfg.Client.DialOptions, grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		if method == pb.Maintenance_Status_FullMethodName {
			return rpctypes.ErrGRPCPermissionDenied
		}
		return invoke(ctx, method, req, reply, cc, opts...)
	}))

	m := open(t, cfg)
	waittest.Eventually(t, "only the member that is cut off has a problem", func() bool {
		problems := m.Problems(t.Context())
		return len(problems) == 1 && problems[cut] != nil
	})

	_, err := pb.NewMaintenanceClient(rawClient(t, addr).ActiveConnection()).Alarm(t.Context(),
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1})
	if err != nil {
		t.Fatal(err)
	}
	waittest.Eventually(t, "the alarm is reported", func() bool {
		err := m.Problems(t.Context())[addr]
		return err != nil && strings.Contains(err.Error(), "NOSPACE")
	})
}
