package etcdstore_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// writeFault is a fault that is injected into one attempt of a write. It can call deliver to pass the
// attempt on to etcd.
type writeFault func(ctx context.Context, deliver func(context.Context) error) error

// openWithFaults opens a store with two endpoints. Each write attempt is subject to the next fault in the
// returned queue.
func openWithFaults(t *testing.T, etcd string) (runningStore, chan writeFault) {
	t.Helper()
	faults := make(chan writeFault, 4)
	cfg := config(etcd, "/m/", "control-1")
	cfg.Client.Endpoints = append(cfg.Client.Endpoints, newTCPProxy(t, etcd).addr)
	cfg.Client.DialOptions = append(cfg.Client.DialOptions, grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		deliver := func(ctx context.Context) error { return invoke(ctx, method, req, reply, cc, opts...) }
		if txn, ok := req.(*pb.TxnRequest); !ok || len(txn.Compare) == 0 {
			return deliver(ctx)
		}

		select {
		case happen := <-faults:
			return happen(ctx, deliver)
		default:
			return deliver(ctx)
		}
	}))
	return open(t, cfg), faults
}

// noQuorum behaves like the interceptor in etcd's api/v3rpc (3.4 to 3.7) on a member without a leader.
func noQuorum(ctx context.Context, _ func(context.Context) error) error {
	if md, _ := metadata.FromOutgoingContext(ctx); len(md.Get(rpctypes.MetadataRequireLeaderKey)) == 0 {
		return status.Error(codes.Internal, "the request would have hung")
	}
	return rpctypes.ErrGRPCNoLeader
}

func lostResponse(ctx context.Context, deliver func(context.Context) error) error {
	if err := deliver(context.WithoutCancel(ctx)); err != nil {
		return err
	}
	<-ctx.Done()
	return status.FromContextError(ctx.Err()).Err()
}

func TestCommitFailsOverAndIsAppliedOnce(t *testing.T) {
	t.Parallel()
	for name, queued := range map[string][]writeFault{
		"member without quorum": {noQuorum, noQuorum},
		"lost response":         {lostResponse},
		"both":                  {lostResponse, noQuorum},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			etcd := etcdtest.Start(t, etcdtest.Config{}).Address
			node, faults := openWithFaults(t, etcd)
			for _, m := range queued {
				faults <- m
			}

			at := txntest.Commit(t, node, txntest.Put("k", "v"))

			stored := must.Get(rawClient(t, etcd).Get(t.Context(), "/m/data/k")).Kvs[0]
			if stored.Version != 1 || uint64(stored.ModRevision) != at.Index {
				t.Errorf("the key was written %d times, last at revision %d; want once, at %v",
					stored.Version, stored.ModRevision, at)
			}
		})
	}
}

func TestResentCommitKeepsLaterWriteAndReportsItsOwnRevision(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	node, faults := openWithFaults(t, etcd)
	client := rawClient(t, etcd)
	faults <- func(ctx context.Context, deliver func(context.Context) error) error {
		err := lostResponse(ctx, deliver)
		must.Get(client.Put(t.Context(), "/m/data/k", "later"))
		return err
	}

	txn := txntest.Put("k", "first")
	txn.Guards = []store.Guard{{Key: "k"}}
	at := txntest.Commit(t, node, txn)

	stored := must.Get(client.Get(t.Context(), "/m/data/k")).Kvs[0]
	if string(stored.Value) != "later" || uint64(stored.CreateRevision) != at.Index {
		t.Errorf("k = %q, created at revision %d; want \"later\", created at the revision that Commit reported (%v)",
			stored.Value, stored.CreateRevision, at)
	}
}

// The error must not be Conflict, which would promise that nothing was written.
func TestCommitOutcomeIsUnknownIfItsIDWasOverwritten(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	node, faults := openWithFaults(t, etcd)
	client := rawClient(t, etcd)
	faults <- func(ctx context.Context, deliver func(context.Context) error) error {
		err := lostResponse(ctx, deliver)
		slot := must.Get(client.Get(t.Context(), "/m/commit/", clientv3.WithPrefix())).Kvs[0]
		must.Get(client.Put(t.Context(), string(slot.Key), "another commit"))
		return err
	}

	if _, err := node.Commit(t.Context(), txntest.Put("k", "v")); !errors.Is(err, store.ErrInDoubt) {
		t.Errorf("Commit: got error %v, want ErrInDoubt", err)
	}
	if stored := must.Get(client.Get(t.Context(), "/m/data/k")).Kvs[0]; stored.Version != 1 {
		t.Errorf("the key was written %d times, want once", stored.Version)
	}
}

func TestRecordsAreNotResentAfterALostResponse(t *testing.T) {
	t.Parallel()
	node, faults := openWithFaults(t, etcdtest.Start(t, etcdtest.Config{}).Address)
	faults <- noQuorum
	faults <- func(ctx context.Context, deliver func(context.Context) error) error {
		return cmp.Or(deliver(ctx), rpctypes.ErrGRPCTimeout)
	}

	txn := txntest.Put("sign-in", "v")
	txn.Term = 1
	err := node.WriteRecords(t.Context(), txn)
	if !errors.Is(err, store.ErrInDoubt) || !strings.Contains(err.Error(), "request timed out") {
		t.Errorf("WriteRecords: got error %v, want ErrInDoubt with etcd's timeout error", err)
	}
}

func TestCommitRefusedByAllMembersIsDefiniteFailure(t *testing.T) {
	t.Parallel()
	node, faults := openWithFaults(t, etcdtest.Start(t, etcdtest.Config{}).Address)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	faults <- func(ctx context.Context, deliver func(context.Context) error) error {
		cancel()
		return noQuorum(ctx, deliver)
	}

	_, err := node.Commit(ctx, txntest.Put("k", "v"))
	if !fault.Is(err, fault.Unavailable) || errors.Is(err, store.ErrInDoubt) ||
		!strings.Contains(err.Error(), "etcdserver: no leader") {
		t.Errorf("Commit: got error %v, want Unavailable with \"etcdserver: no leader\", and not in doubt", err)
	}
}

func TestHealthyReportsCertificateError(t *testing.T) {
	t.Parallel()
	server := httptest.NewUnstartedServer(http.NotFoundHandler())
	server.EnableHTTP2 = true
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()

	cfg := config(server.URL, "/m/", "control-1")
	cfg.Client.TLS = &tls.Config{MinVersion: tls.VersionTLS12}
	s := run(t, cfg)

	waittest.Eventually(t, "Healthy reports the certificate error", func() bool {
		err := s.Healthy()
		return err != nil && strings.Contains(err.Error(), "x509: certificate")
	})
}

func TestHealthyReportsFullEtcdThatPreventsElection(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	node := open(t, config(etcd, "/m/", "control-1"))
	alarms := pb.NewMaintenanceClient(rawClient(t, etcd).ActiveConnection())
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1}
	must.Get(alarms.Alarm(t.Context(), alarm))

	terms := lead(t, node)
	waittest.Eventually(t, "Healthy reports the NOSPACE alarm", func() bool {
		err := node.Healthy()
		return err != nil && strings.Contains(err.Error(), "etcd is full (NOSPACE)")
	})

	alarm.Action = pb.AlarmRequest_DEACTIVATE
	must.Get(alarms.Alarm(t.Context(), alarm))
	<-terms
	waittest.Eventually(t, "the node is healthy again", func() bool { return node.Healthy() == nil })
}

// mutedStream is a stream that never receives anything, as if the etcd member were frozen.
type mutedStream struct{ grpc.ClientStream }

func (s mutedStream) RecvMsg(any) error {
	<-s.Context().Done()
	return status.FromContextError(s.Context().Err()).Err()
}

// muteFirstStream makes the first stream of a method receive nothing. It returns a counter of that method's
// streams.
func muteFirstStream(cfg *etcdstore.Config, muted string) *atomic.Int32 {
	var streams atomic.Int32
	cfg.Client.Endpoints = append(cfg.Client.Endpoints, cfg.Client.Endpoints[0])
	cfg.Client.DialOptions = append(cfg.Client.DialOptions, grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer,
		opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, cc, method, opts...)
		if err == nil && method == muted && streams.Add(1) == 1 {
			stream = mutedStream{stream}
		}
		return stream, err
	}))
	return &streams
}

func TestWatchFailsOverFromFrozenMember(t *testing.T) {
	t.Parallel()
	cfg := config(etcdtest.Start(t, etcdtest.Config{}).Address, "/m/", "control-1")
	muteFirstStream(&cfg, "/etcdserverpb.Watch/Watch")
	node := open(t, cfg)

	txntest.Wait(t, node, txntest.Commit(t, node, txntest.Put("k", "v")))
}

func TestLeaseRenewalFailsOverFromFrozenMember(t *testing.T) {
	t.Parallel()
	cfg := config(etcdtest.Start(t, etcdtest.Config{}).Address, "/m/", "control-1")
	cfg.LeaseTTL = 18 * time.Second
	renewals := muteFirstStream(&cfg, "/etcdserverpb.Lease/LeaseKeepAlive")

	term := <-lead(t, open(t, cfg))

	waittest.Eventually(t, "a second lease renewal stream is open", func() bool { return renewals.Load() > 1 })
	if term.ctx.Err() != nil {
		t.Errorf("the leader's term ended with %v, want it to continue", context.Cause(term.ctx))
	}
}
