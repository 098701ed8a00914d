package replica

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Origin is the part of [store.Reader] that a Server uses.
type Origin interface {
	List(ctx context.Context, prefix string) ([]store.Entry, store.Revision, error)
	Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error]
}

// ServerConfig configures a Server. Reader, MeshID and Scope are required.
type ServerConfig struct {
	Reader Origin
	MeshID string
	// Scope returns admit, a function that reports whether a node may receive a key. Scope must decide from a
	// state that is no older than the given revision, and wait for such a state if necessary. version
	// identifies the set of admitted keys, so admit must give the same results as long as version is unchanged.
	// When version changes, the follower receives the full state again. Scope is called for every change.
	Scope func(ctx context.Context, node string,
		at store.Revision) (version string, admit func(key string) bool, err error)
	// Trim, if not nil, returns a value without the parts that no follower needs. It must not modify its
	// argument.
	Trim func(key string, value []byte) []byte
	// Recipient, if not nil, returns the only follower that needs a write, or "" if all followers do. The other
	// followers keep their previous value for the key. Deletions and resets always go to all followers.
	Recipient func(key string, value []byte) (node string)
	// Relays, if not nil, reports whether a follower may pass the state on, and therefore receives the writes
	// for every Recipient.
	Relays func(node string) bool
	// Routine, if not nil, reports whether a write or deletion may reach followers about a second late. A
	// server with many followers delays a commit if every entry that the follower receives from it is routine.
	Routine func(store.Entry) bool
	// Recheck, if not nil, verifies that a node may still follow. It is called for every change and every ping,
	// and an error ends the stream.
	Recheck func(node string) error
	// OnPing, if not nil, is called for every ping, which shows that the node is running.
	OnPing func(node string)
	// Own, if not nil, returns the key of a node's own record. After Recheck returns Denied, the stream
	// continues until the change to that key has been sent, for up to a second. This lets a revoked node learn
	// of its revocation and stop.
	Own func(node string) string
	// Age returns an upper bound on the age of the Reader's state, or false if the age is unknown. If Age is
	// nil, the age is always unknown.
	Age func() (time.Duration, bool)
	// Leader returns the ID and address of the leader known to this node.
	Leader func() (id, address string)
	Logger *slog.Logger

	linger time.Duration // how long a denied node's stream stays open (see Own); default 1s; set by tests
}

// Server streams the state to followers.
type Server struct {
	cfg     ServerConfig
	commits commitCache
	turns   turnstile
	paced   atomic.Bool // true if there are at least pacedStreams streams

	mu      sync.Mutex
	streams map[string]*outgoing // the newest stream of each node, by node ID
}

// NewServer returns a Server. It returns Invalid if a required field of cfg is missing.
func NewServer(cfg ServerConfig) (*Server, error) {
	if cfg.Reader == nil || cfg.MeshID == "" || cfg.Scope == nil {
		return nil, fault.New(fault.Invalid, "replica server: Reader, MeshID and Scope are required")
	}

	if cfg.Trim == nil {
		cfg.Trim = func(_ string, value []byte) []byte { return value }
	}
	if cfg.Recipient == nil {
		cfg.Recipient = func(string, []byte) string { return "" }
	}
	if cfg.Recheck == nil {
		cfg.Recheck = func(string) error { return nil }
	}
	if cfg.Age == nil {
		cfg.Age = func() (time.Duration, bool) { return 0, false }
	}
	if cfg.Leader == nil {
		cfg.Leader = func() (string, string) { return "", "" }
	}
	fallback.Logger(&cfg.Logger)
	cfg.linger = cmp.Or(cfg.linger, time.Second)

	return &Server{cfg: cfg, turns: make(turnstile, turnstileWidth), streams: map[string]*outgoing{}}, nil
}

type followStream = grpc.BidiStreamingServer[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse]

// outgoing is the stream to one follower. It carries both changes and pongs.
type outgoing struct {
	*Server
	node   string
	relays bool // see ServerConfig.Relays
	stream followStream
	ctx    context.Context
	stop   context.CancelCauseFunc
	sender *sender
}

// Follow serves one follower until its stream ends. node is the follower's ID, as authenticated by its
// certificate. A new stream from a node closes that node's previous stream.
func (s *Server) Follow(
	node string, stream grpc.BidiStreamingServer[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse],
) error {
	m, err := stream.Recv()
	if err != nil {
		return err
	}

	start := m.GetStart()
	switch {
	case start == nil:
		return fault.New(fault.Invalid, "follow: the first message must be a start")
	case start.GetMeshId() != s.cfg.MeshID:
		return fault.New(fault.Invalid, "follow: this node belongs to mesh %.80q, not to %.80q", s.cfg.MeshID,
			start.GetMeshId())
	}

	ctx, stop := context.WithCancelCause(stream.Context())
	defer stop(nil)
	o := &outgoing{Server: s, node: node, stream: stream, ctx: ctx, stop: stop,
		sender: &sender{ctx: ctx, stream: stream, turns: s.turns, lastPong: time.Now()}}
	o.relays = s.cfg.Relays != nil && s.cfg.Relays(node)
	s.enter(o)
	defer s.leave(o)

	go func() { stop(o.servePings()) }() // exits when the stream ends, at the latest after Follow returns
	err = o.follow(start)
	if cause := context.Cause(ctx); cause != nil {
		err = cause
	}
	if errors.Is(err, io.EOF) { // the follower closed the stream normally
		return nil
	}
	return err
}

func (s *Server) enter(o *outgoing) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if old := s.streams[o.node]; old != nil {
		old.stop(fault.New(fault.Unavailable, "follow: the node has opened a newer stream"))
	}
	s.streams[o.node] = o
	s.updatePacing()
}

func (s *Server) leave(o *outgoing) {
	s.mu.Lock()
	if s.streams[o.node] == o {
		delete(s.streams, o.node)
	}
	s.updatePacing()
	s.mu.Unlock()
	o.sender.close()
}

// updatePacing enables or disables the delaying of routine commits, based on the number of streams. The
// caller must hold s.mu.
func (s *Server) updatePacing() {
	s.paced.Store(s.cfg.Routine != nil && len(s.streams) >= pacedStreams)
}

// follow streams the state and its changes. It ensures that the follower always holds a single state,
// filtered by a single version of its scope.
func (o *outgoing) follow(start *iapmeshv1.FollowStart) error {
	if err := o.cfg.Recheck(o.node); err != nil {
		return err
	}
	after, scope := revisionOf(start.GetAfter()), start.GetScope()
	version, admit, err := o.cfg.Scope(o.ctx, o.node, after)
	if err != nil {
		return err
	}
	if version != scope {
		after, admit = store.Revision{}, nil
	}
	for {
		after, scope, err = o.streamScope(after, scope, admit)
		admit = nil
		if err != nil {
			return err
		}
	}
}

// streamScope sends changes until the follower's scope version changes, and then returns the revision and
// scope to restart from. The held function reports whether a key is in the scope that the follower already
// has. It is nil if the follower has no state yet.
func (o *outgoing) streamScope(
	after store.Revision, scope string, held func(string) bool,
) (store.Revision, string, error) {
	for c, err := range o.cfg.Reader.Watch(o.ctx, after) {
		if err != nil {
			return after, scope, err
		}

		if denied := o.cfg.Recheck(o.node); denied != nil {
			if !o.shouldLinger(c, denied, held) {
				return after, scope, denied
			}
			change, _ := o.commits.get(&o.cfg, c).filter(o, held)
			if err := o.sender.sendChange(change); err != nil {
				return after, scope, err
			}
			if o.changesOwnKey(c) {
				return after, scope, denied
			}
			continue
		}

		version, admit, err := o.cfg.Scope(o.ctx, o.node, c.Revision)
		if err != nil {
			return after, scope, err
		}
		held = admit
		if c.Reset {
			// The first Recheck may have used a view from before the reset. Scope has waited for the new view, so
			// check again: if etcd was restored, the new state may not contain this node.
			if err := o.cfg.Recheck(o.node); err != nil {
				return after, scope, err
			}
			scope = version
		} else if version != scope {
			return store.Revision{}, scope, nil
		}

		if err := o.deliver(c, scope, admit); err != nil {
			return after, scope, err
		}
	}
	return after, scope, fault.New(fault.Unavailable, "follow: the store is closed")
}

// shouldLinger reports whether change c is still sent to a node that has been denied. Such a change never
// widens the set of keys that the node may hold.
func (o *outgoing) shouldLinger(c store.Change, denied error, held func(string) bool) bool {
	return o.cfg.Own != nil && held != nil && !c.Reset && fault.Is(denied, fault.Denied)
}

// changesOwnKey reports whether c modifies the follower's own node record.
func (o *outgoing) changesOwnKey(c store.Change) bool {
	return slices.ContainsFunc(c.Entries, func(e store.Entry) bool { return e.Key == o.cfg.Own(o.node) })
}

func (o *outgoing) deliver(c store.Change, scope string, admit func(string) bool) error {
	if c.Reset {
		return o.sendState(c, scope, admit)
	}

	change, routine := o.commits.get(&o.cfg, c).filter(o, admit)
	if routine && o.paced.Load() {
		return o.sender.hold(change)
	}
	return o.sender.sendChange(change)
}

func (o *outgoing) sendState(c store.Change, scope string, admit func(string) bool) error {
	admitted := make([]store.Entry, 0, len(c.Entries))
	for _, e := range c.Entries {
		if admit(e.Key) {
			e.Value = o.cfg.Trim(e.Key, e.Value)
			admitted = append(admitted, e)
		}
	}
	c.Entries = admitted

	for part := range (update{Change: c, scope: scope}).parts() {
		if err := o.sender.sendChange(part); err != nil {
			return err
		}
	}
	return nil
}

// servePings responds to pings until the stream ends. It handles one ping at a time, so a follower that does
// not read its responses receives no more.
func (o *outgoing) servePings() error {
	for {
		m, err := o.stream.Recv()
		if err != nil {
			return err
		}
		ping := m.GetPing()
		if ping == nil {
			return fault.New(fault.Invalid, "follow: start was sent twice")
		}
		if o.cfg.OnPing != nil {
			o.cfg.OnPing(o.node)
		}

		if err := o.cfg.Recheck(o.node); err != nil {
			if o.cfg.Own != nil && fault.Is(err, fault.Denied) {
				select { // give the change that revokes the node time to be sent
				case <-o.ctx.Done():
				case <-time.After(o.cfg.linger):
				}
			}
			return err
		}

		// Read the age before the revision, so that the revision is never older than the one the age refers to.
		age, known := o.cfg.Age()
		_, at, err := o.cfg.Reader.List(o.ctx, "\x00") // matches no keys; only the revision is needed
		if err != nil {
			return err
		}

		pong := &iapmeshv1.Pong{Nonce: ping.GetNonce(), Revision: revisionProto(at), Stale: !known}
		if known {
			pong.AgeMs = uint64(max(0, (age+time.Millisecond-1)/time.Millisecond))
		}
		pong.LeaderId, pong.LeaderAddress = o.cfg.Leader()
		if err := o.sender.sendPong(pong); err != nil {
			return err
		}
	}
}
