package replica_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// groupScope makes secret/x/… visible to the nodes that the entry recipient-group/x names, as a control
// node's view does.
func groupScope(
	s store.Reader,
) func(context.Context, string, store.Revision) (string, func(string) bool, error) {
	return func(ctx context.Context, node string, at store.Revision) (string, func(string) bool, error) {
		if err := s.Wait(ctx, at); err != nil {
			return "", nil, err
		}
		groups, _, err := s.List(ctx, "recipient-group/")
		if err != nil {
			return "", nil, err
		}

		version := ""
		for _, a := range groups {
			if strings.Contains(string(a.Value), node) {
				version += strings.TrimPrefix(a.Key, "recipient-group/") + ","
			}
		}
		return version, func(key string) bool {
			rest, secret := strings.CutPrefix(key, "secret/")
			group, _, _ := strings.Cut(rest, "/")
			return !secret || strings.Contains(","+version, ","+group+",")
		}, nil
	}
}

func TestSecretIsVisibleOnlyDuringGroupMembership(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	src := serve(t, replica.ServerConfig{Reader: s, Scope: groupScope(s)})
	cfg := config(t.TempDir(), dial(t, src))
	r, stop := open(t, cfg)

	secret := func(want string) {
		t.Helper()
		e, err := r.Get(t.Context(), "secret/proxies/refresh")
		if err != nil && !fault.Is(err, fault.NotFound) {
			t.Fatal(err)
		}
		if string(e.Value) != want {
			t.Fatalf("secret = %q, want %q", e.Value, want)
		}
	}

	txntest.Commit(t, s, txntest.Put("recipient-group/proxies", "node-2", "secret/proxies/refresh", "one", "route", "1"))
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("route", "2")))
	secret("")

	// A commit that is entirely hidden from the node still advances its revision.
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("secret/proxies/refresh", "two")))
	secret("")

	// The commit that adds the node to the group also makes the secret visible.
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("recipient-group/proxies", "node-2 node-1")))
	secret("two")
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("secret/proxies/refresh", "three")))
	secret("three")

	// The membership ends while the node is stopped. The node must not resume with a secret that it may no
	// longer have.
	stop()
	txntest.Commit(t, s, txntest.Put("recipient-group/proxies", "node-2"))
	rev := txntest.Commit(t, s, txntest.Put("route", "3"))
	if r, err := replica.Open(cfg); err != nil {
		t.Fatal(err)
	} else {
		run(t, r.Run)
		txntest.Wait(t, r, rev)
		if got := dump(t, r); strings.Contains(got, "secret") || !strings.Contains(got, "route=3") {
			t.Errorf("state after the membership ended = %s, want route=3 and no secret", got)
		}
	}
}

// If a node's scope changes while its revision stays the same, the node and its watches still get a reset.
func TestScopeChangeResetsReplicaEvenAtSameRevision(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	rev := txntest.Commit(t, s, txntest.Put("secret/x", "v", "plain", "v"))
	scope := func(version string, secrets bool) replica.ServerConfig {
		return replica.ServerConfig{Reader: s,
			Scope: func(context.Context, string, store.Revision) (string, func(string) bool, error) {
				return version, func(key string) bool { return secrets || !strings.HasPrefix(key, "secret/") }, nil
			}}
	}

	without, with := serve(t, scope("without", false)), serve(t, scope("with", true))
	rotation := dial(t, without)
	r, _ := open(t, config(t.TempDir(), rotation))

	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	var seen []string
	for c, err := range r.Watch(ctx, store.Revision{}) {
		if err != nil {
			t.Fatal(err)
		}
		if !c.Reset || c.Revision != rev {
			t.Fatalf("change = %+v, want a reset at %v", c, rev)
		}
		seen = append(seen, render(c.Entries))
		if len(seen) == 2 {
			break
		}
		rotation.add(t, with)
		without.server.Stop()
	}

	if strings.Contains(seen[0], "secret") || !strings.Contains(seen[1], "secret") {
		t.Errorf("resets = %q, want the secret only in the second", seen)
	}
}

func TestResumedStreamDoesNotResendState(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	for i := range 10 {
		txntest.Commit(t, s, txntest.Put(fmt.Sprintf("k/%d", i), strings.Repeat("v", 100<<10)))
	}

	src := serve(t, replica.ServerConfig{Reader: s})
	cfg := config(t.TempDir(), dial(t, src))
	r, stop := open(t, cfg)
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("k", "1")))
	stop()
	rev := txntest.Commit(t, s, txntest.Put("k", "2"))

	// On the second connection, count the bytes of all entries that are sent.
	var bytes atomic.Int64
	server, err := replica.NewServer(replica.ServerConfig{Reader: s, MeshID: mesh,
		Scope: func(context.Context, string, store.Revision) (string, func(string) bool, error) {
			return "all", func(string) bool { return true }, nil
		}})
	if err != nil {
		t.Fatal(err)
	}
	counting := listen(t, &source{follow: func(node string,
		stream grpc.BidiStreamingServer[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse]) error {
		return server.Follow(node, &countingStream{stream, &bytes})
	}})

	cfg.Dial = dial(t, counting).Dial
	r, _ = open(t, cfg)
	txntest.Wait(t, r, rev)
	if n := bytes.Load(); n == 0 || n > 1<<10 {
		t.Errorf("sent %d bytes of entries to a follower that lacked one small entry, want between 1 and 1024", n)
	}
}

type countingStream struct {
	grpc.BidiStreamingServer[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse]
	bytes *atomic.Int64
}

func (s *countingStream) Send(m *iapmeshv1.FollowResponse) error {
	for _, e := range m.GetChange().GetEntries() {
		s.bytes.Add(int64(len(e.GetKey()) + len(e.GetValue())))
	}
	return s.BidiStreamingServer.Send(m)
}

// A state that is larger than one message must still arrive as a single complete change.
func TestLargeStateIsSentInChunks(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	var rev store.Revision
	for i := range 12 {
		rev = txntest.Commit(t, s, txntest.Put(fmt.Sprintf("k/%02d", i), strings.Repeat("v", 900<<10)))
	}
	r, _ := open(t, config(t.TempDir(), dial(t, serve(t, replica.ServerConfig{Reader: s}))))
	for c, err := range r.Watch(t.Context(), store.Revision{}) {
		if err != nil || len(c.Entries) != 12 || c.Revision != rev {
			t.Fatalf("first change has %d entries at %v (error %v), want 12 at %v", len(c.Entries), c.Revision, err, rev)
		}
		break
	}
}

func TestSlowFollowerDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	src := serve(t, replica.ServerConfig{Reader: s})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	// The slow follower reads the initial state, and then stops reading.
	f := replica.NewFollower()
	resets := 0
	slow, err := client(t, src.addr, "slow").Follow(ctx)
	if err == nil {
		err = slow.Send(
			&iapmeshv1.FollowRequest{Message: &iapmeshv1.FollowRequest_Start{Start: &iapmeshv1.FollowStart{MeshId: mesh}}})
	}
	if err != nil {
		t.Fatal(err)
	}

	read := func() {
		t.Helper()
		m, err := slow.Recv()
		if err != nil {
			t.Fatal(err)
		}
		if m.GetChange().GetReset_() && !m.GetChange().GetMore() {
			resets++
		}
		if err := f.Add(m.GetChange()); err != nil {
			t.Fatal(err)
		}
	}

	read()
	quick, _ := open(t, config(t.TempDir(), dial(t, src)))
	var rev store.Revision
	for i := range 3 * history {
		rev = txntest.Commit(t, s, txntest.Put("k", strings.Repeat("v", 64<<10), "n", fmt.Sprint(i)))
		txntest.Wait(t, quick, rev)
	}

	// Once it reads again, it gets the changes that it missed as one reset, and is then up to date.
	for f.Revision() != rev {
		read()
	}
	if got, want := render(f.Entries()), dump(t, quick); got != want || resets < 2 {
		t.Errorf("the slow follower saw %d resets, want at least 2 and the same state as the fast follower", resets)
	}
}

func TestFollowerFailsOverToAnotherSource(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	first, second := serve(t, replica.ServerConfig{Reader: s}), serve(t, replica.ServerConfig{Reader: s})
	rotation := dial(t, first, second)
	r, _ := open(t, config(t.TempDir(), rotation))
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("k", "1")))

	if first.streams.Load() != 1 || second.streams.Load() != 0 {
		t.Fatalf("streams at the two sources = %d and %d, want 1 and 0", first.streams.Load(), second.streams.Load())
	}

	first.server.Stop()
	start := time.Now()
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("k", "2")))
	t.Logf("followed the second source after %v", time.Since(start))
	if second.streams.Load() == 0 {
		t.Error("the second source served no stream, want the follower to fail over to it")
	}
}

// followSilently accepts a stream and never sends anything.
func followSilently(
	_ string, stream grpc.BidiStreamingServer[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse],
) error {
	<-stream.Context().Done()
	return stream.Context().Err()
}

func TestFollowerDisconnectsFromUnresponsiveSource(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	mute := listen(t, &source{follow: followSilently})
	var log strings.Builder // written only by Run's goroutine
	rotation := dial(t, mute)
	cfg := config(t.TempDir(), rotation)
	cfg.Silence = time.Second
	cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))

	r, stop := open(t, cfg)
	waittest.Eventually(t, "the silent source has accepted a stream", func() bool { return mute.streams.Load() > 0 })
	rotation.add(t, serve(t, replica.ServerConfig{Reader: s}))
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("k", "1")))
	stop()

	if !strings.Contains(log.String(), "sent nothing for 1s") {
		t.Errorf("log = %s, want it to contain \"sent nothing for 1s\"", log.String())
	}
}

func TestStateNeverRollsBack(t *testing.T) {
	t.Parallel()
	ahead, behind := newStore(t), newStore(t)
	for i := range 20 {
		txntest.Commit(t, ahead, txntest.Put("k", fmt.Sprint(i)))
	}
	rev := txntest.Commit(t, ahead, txntest.Put("k", "new"))
	txntest.Commit(t, behind, txntest.Put("k", "old"))

	good, bad := serve(t, replica.ServerConfig{Reader: ahead}), serve(t, replica.ServerConfig{Reader: behind})
	// This source is also behind, but sends its outdated state anyway.
	old := func(_ string, stream grpc.BidiStreamingServer[iapmeshv1.FollowRequest,
		iapmeshv1.FollowResponse]) error {
		entries, at, err := behind.List(stream.Context(), "")
		if err != nil {
			return err
		}
		for _, p := range replica.Parts(store.Change{Revision: at, Reset: true, Entries: entries}, "all") {
			if err := stream.Send(
				&iapmeshv1.FollowResponse{Message: &iapmeshv1.FollowResponse_Change{Change: p}}); err != nil {
				return err
			}
		}
		return followSilently("", stream)
	}

	pushy := listen(t, &source{follow: old})
	rotation := dial(t, good)
	cfg := config(t.TempDir(), rotation)
	cfg.Silence = time.Second // how long the replica waits for a source that is behind
	r, _ := open(t, cfg)
	txntest.Wait(t, r, rev)

	rotation.add(t, bad)
	rotation.add(t, pushy)
	good.server.Stop()
	waittest.Eventually(t, "the replica has tried and left both stale sources", func() bool {
		return bad.streams.Load() > 1 && pushy.streams.Load() > 1
	})

	e, err := r.Get(t.Context(), "k")
	if err != nil || string(e.Value) != "new" || r.Revision() != rev {
		t.Errorf("k = %q at revision %v (error %v), want \"new\" at %v", e.Value, r.Revision(), err, rev)
	}
}

func TestFollowRefusesNodeOfAnotherMesh(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	src := serve(t, replica.ServerConfig{Reader: s, MeshID: "mesh-2"})

	stream, err := client(t, src.addr, "node-1").Follow(t.Context())
	if err == nil {
		err = stream.Send(
			&iapmeshv1.FollowRequest{Message: &iapmeshv1.FollowRequest_Start{Start: &iapmeshv1.FollowStart{MeshId: mesh}}})
	}
	if err == nil {
		_, err = stream.Recv()
	}
	if err := fault.FromStatus(err); !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), "mesh-2") {
		t.Errorf("Follow at another mesh: got error %v, want Invalid that names mesh-2", err)
	}

	r, _ := open(t, config(t.TempDir(), dial(t, src)))
	waittest.Eventually(t, "the replica has tried the source several times", func() bool { return src.streams.Load() > 2 })
	if !r.Revision().IsZero() {
		t.Errorf("replica revision = %v, want no state from another mesh", r.Revision())
	}
}

func TestRevokedFollowerIsDisconnected(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	var refused atomic.Bool
	src := serve(t, replica.ServerConfig{Reader: s, Recheck: func(node string) error {
		if refused.Load() {
			return fault.New(fault.Denied, "%s is revoked", node)
		}
		return nil
	}})

	r, _ := open(t, config(t.TempDir(), dial(t, src)))
	rev := txntest.Commit(t, s, txntest.Put("k", "1"))
	txntest.Wait(t, r, rev)

	refused.Store(true)
	txntest.Commit(t, s, txntest.Put("k", "2"))
	waittest.Eventually(t, "the replica has been disconnected and has retried", func() bool { return src.streams.Load() > 2 })
	if r.Revision() != rev {
		t.Errorf("revision of the revoked node = %v, want it to stay at %v", r.Revision(), rev)
	}
}

// After etcd was restored, the server learns only while it waits in Scope that the node's record is gone.
func TestNodeWithoutRecordGetsNoState(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	txntest.Commit(t, s, txntest.Put("k", "1"))

	var forgotten atomic.Bool
	src := serve(t, replica.ServerConfig{Reader: s,
		Scope: func(_ context.Context, _ string, at store.Revision) (string, func(string) bool, error) {
			forgotten.CompareAndSwap(false, !at.IsZero())
			return "v1", func(string) bool { return true }, nil
		},
		Recheck: func(node string) error {
			if forgotten.Load() {
				return fault.New(fault.Denied, "there is no node %s", node)
			}
			return nil
		}})

	r, _ := open(t, config(t.TempDir(), dial(t, src)))
	waittest.Eventually(t, "the replica has been disconnected and has retried", func() bool { return src.streams.Load() > 2 })
	if !r.Revision().IsZero() {
		t.Errorf("a node without a record received the state at %v, want none", r.Revision())
	}
}

func TestPongsReportAgeAndLeader(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	rev := txntest.Commit(t, s, txntest.Put("k", "1"))

	type pong struct {
		asked time.Time
		at    store.Revision
		age   time.Duration
	}
	var mu sync.Mutex
	var pongs []pong
	var known atomic.Bool
	src := serve(t, replica.ServerConfig{
		Reader: s, Age: func() (time.Duration, bool) { return 1500*time.Millisecond + 1, known.Load() },
		Leader: func() (string, string) { return "control-1", "192.0.2.1:7443" },
	})

	now := time.Date(2026, 11, 23, 12, 0, 0, 0, time.UTC)
	cfg := config(t.TempDir(), dial(t, src))
	cfg.Now = func() time.Time { return now }
	cfg.OnPong = func(asked time.Time, at store.Revision, age time.Duration) {
		mu.Lock()
		defer mu.Unlock()
		pongs = append(pongs, pong{asked, at, age})
	}

	r, _ := open(t, cfg)
	waittest.Eventually(t, "the replica knows the leader", func() bool {
		id, addr := r.Leader()
		return id == "control-1" &&
			addr == "192.0.2.1:7443"
	})

	mu.Lock()
	if len(pongs) > 0 {
		t.Errorf("OnPong was called for pongs without an age: %+v, want no calls", pongs)
	}
	mu.Unlock()

	known.Store(true)
	waittest.Eventually(t, "OnPong has been called", func() bool { mu.Lock(); defer mu.Unlock(); return len(pongs) > 0 })
	mu.Lock()
	defer mu.Unlock()
	if want := (pong{now, rev, 1501 * time.Millisecond}); pongs[0] != want {
		t.Errorf("pong = %+v, want %+v with the age rounded up", pongs[0], want)
	}
}

// A node's second stream closes its first, so that a connection that died unnoticed holds no resources.
func TestFollowersSecondStreamClosesItsFirst(t *testing.T) {
	t.Parallel()
	src := serve(t, replica.ServerConfig{Reader: newStore(t)})
	begin := func() grpc.BidiStreamingClient[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse] {
		stream, err := client(t, src.addr, "node-1").Follow(t.Context())
		if err == nil {
			err = stream.Send(
				&iapmeshv1.FollowRequest{Message: &iapmeshv1.FollowRequest_Start{Start: &iapmeshv1.FollowStart{MeshId: mesh}}})
		}
		if err == nil {
			_, err = stream.Recv()
		}
		if err != nil {
			t.Fatal(err)
		}
		return stream
	}

	first := begin()
	begin()
	var err error
	for err == nil {
		_, err = first.Recv()
	}

	if !fault.Is(fault.FromStatus(err), fault.Unavailable) || errors.Is(err, context.Canceled) {
		t.Errorf("the first stream ended with error %v, want Unavailable", err)
	}
}
