package replica_test

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const (
	patience = 2 * time.Minute // timeout for every wait; a passing test never reaches it
	history  = 32              // small, so that the tests quickly exceed the retained history
	mesh     = "mesh-1"
)

// seal encrypts with AES-256-GCM under a key that is derived from a name.
type seal struct{ cipher.AEAD }

func newSeal(name string) seal {
	key := make([]byte, 32)
	copy(key, name)
	block, err := aes.NewCipher(key)
	if err != nil {
		panic(err)
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		panic(err)
	}
	return seal{aead}
}

func (s seal) Seal(plaintext, context []byte) ([]byte, error) {
	return s.AEAD.Seal(nil, nil, plaintext, context), nil
}

func (s seal) Open(sealed, context []byte) ([]byte, error) {
	return s.AEAD.Open(nil, nil, sealed, context)
}

type tcpTransport struct{ net.Listener }

func (tcpTransport) Dial(_, addr string, timeout time.Duration) (net.Conn, error) {
	return net.DialTimeout("tcp", addr, timeout)
}

// newStore runs a single-member Raft store.
func newStore(t testing.TB) *raftstore.Store {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	s, err := raftstore.Open(raftstore.Config{
		Dir: t.TempDir(), NodeID: "control-1", Transport: tcpTransport{l}, Seal: newSeal("store"), Bootstrap: true,
		Heartbeat: 300 * time.Millisecond, History: history, DiskStall: time.Hour,
	})
	if err != nil {
		t.Fatal(err)
	}

	run(t, s.Run)
	waittest.Eventually(t, "the store has a leader", func() bool { return s.QuorumRound(t.Context()) == nil })
	return s
}

// run runs f until the returned function is called or the test ends, and then waits for f to return.
func run(t testing.TB, f func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Run returned an unexpected error: %v", err)
		}
	})
	t.Cleanup(stop)
	return stop
}

// source is the part of a control node that serves followers.
type source struct {
	iapmeshv1.UnimplementedMeshServiceServer
	addr   string
	follow func(node string, stream grpc.BidiStreamingServer[iapmeshv1.FollowRequest,
		iapmeshv1.FollowResponse]) error
	streams atomic.Int32 // number of streams that were ever opened
	server  *grpc.Server
}

func (s *source) Follow(
	stream grpc.BidiStreamingServer[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse],
) error {
	s.streams.Add(1)
	md, _ := metadata.FromIncomingContext(stream.Context())
	return s.follow(strings.Join(md.Get("node"), ""), stream)
}

// serve starts a source. If cfg has no Scope, every node may see every key.
func serve(t testing.TB, cfg replica.ServerConfig) *source {
	t.Helper()
	if cfg.MeshID == "" {
		cfg.MeshID = mesh
	}
	if cfg.Scope == nil {
		cfg.Scope = func(context.Context, string, store.Revision) (string, func(string) bool, error) {
			return "all", func(string) bool { return true }, nil
		}
	}

	server, err := replica.NewServer(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return listen(t, &source{follow: server.Follow})
}

func listen(t testing.TB, s *source) *source {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	s.addr = l.Addr().String()
	s.server = grpc.NewServer(grpc.StreamInterceptor(fault.StreamServer))
	iapmeshv1.RegisterMeshServiceServer(s.server, s)
	go s.server.Serve(l)
	t.Cleanup(s.server.Stop)
	return s
}

// client connects to a source as a node.
func client(t testing.TB, addr, node string) iapmeshv1.MeshServiceClient {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStreamInterceptor(func(ctx context.Context, d *grpc.StreamDesc, cc *grpc.ClientConn, method string,
			next grpc.Streamer, o ...grpc.CallOption) (grpc.ClientStream, error) {
			return next(metadata.AppendToOutgoingContext(ctx, "node", node), d, cc, method, o...)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return iapmeshv1.NewMeshServiceClient(conn)
}

// roundRobinDialer dials the sources in turn.
type roundRobinDialer struct {
	mu      sync.Mutex
	clients []iapmeshv1.MeshServiceClient
	addrs   []string
	next    int
}

func dial(t testing.TB, sources ...*source) *roundRobinDialer {
	r := &roundRobinDialer{}
	for _, s := range sources {
		r.add(t, s)
	}
	return r
}

func (r *roundRobinDialer) add(t testing.TB, s *source) {
	c := client(t, s.addr, "node-1")
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clients, r.addrs = append(r.clients, c), append(r.addrs, s.addr)
}

func (r *roundRobinDialer) Dial(context.Context) (iapmeshv1.MeshServiceClient, string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.clients) == 0 {
		return nil, "", errors.New("no control node is known")
	}
	i := r.next % len(r.clients)
	r.next++
	return r.clients[i], r.addrs[i], nil
}

// config returns a replica configuration with a long Silence timeout, because a loaded machine occasionally
// pauses for a second.
func config(dir string, r *roundRobinDialer) replica.Config {
	return replica.Config{Dir: dir, Seal: newSeal("node"), MeshID: mesh, Dial: r.Dial, History: history,
		PingEvery: 50 * time.Millisecond, Silence: patience}
}

// open opens a replica and runs it.
func open(t testing.TB, cfg replica.Config) (r *replica.Replica, stop func()) {
	t.Helper()
	r, err := replica.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return r, run(t, r.Run)
}

// dump formats the whole state as key=value@revision.
func dump(t testing.TB, r store.Reader) string {
	t.Helper()
	entries, _, err := r.List(t.Context(), "")
	if err != nil {
		t.Fatalf("List failed: %v", err)
	}
	return render(entries)
}

func render(entries []store.Entry) string {
	var b strings.Builder
	for _, e := range entries {
		fmt.Fprintf(&b, "%s=%s@%v ", e.Key, e.Value, e.Revision)
	}
	return b.String()
}
