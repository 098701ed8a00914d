package enroll

import (
	"context"
	"crypto/ed25519"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	meshpeer "github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Admit decides on an attempt: on the leader itself, or by relaying it there. It is nil on a node that is no
// control node.
type Admit func(ctx context.Context, attempt *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error)

// ToLeader relays attempts to the control node that leads, which may be this one.
func ToLeader(leader *leaderclient.Client) Admit {
	return func(ctx context.Context, attempt *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
		return leader.Mesh("join").RelayJoin(ctx, attempt)
	}
}

// The bounds of the server.
const (
	joinTimeout   = 15 * time.Second
	maxInFlight   = 64
	perSource     = 2 // attempts a second, from one address
	sourceBurst   = 20
	perKey        = 5 // attempts a second, naming one key
	keyBurst      = 50
	perReporter   = 20 // calls a second, of one node that tells what it remembers
	reporterBurst = 100
	perAsker      = 1 // status requests a second, of one node
	askerBurst    = 4
	maxKeyID      = 64 // bytes; an id has 16
)

// Server serves EnrollService to joiners.
type Server struct {
	iapmeshv1.UnimplementedEnrollServiceServer
	// KeyOf is a provisioning key's public half, as this node's view has it: nil if it has none. Set before Run.
	// It is for the rates alone: whoever only names a key must not use up what is left for those who hold it.
	KeyOf func(id string) ed25519.PublicKey
	// TokenOf is for the keys that strangers know, for which KeyOf returns nil. It returns an id of a token that
	// such a key accepts; otherwise nothing. It is for the rates alone, and may be nil.
	TokenOf func(ctx context.Context, key, token string) (id string)
	// Outdated says why a trusted node with these features must not serve; empty if it may. Set before Run.
	Outdated func(node string, features []string) (reason string)
	// Succession is that of the active authority; nil: none is told. Set before Run.
	Succession func() []byte
	// CloseLog hears where the audit log of a node ends that has left. It returns what the record says then, and
	// the aggregators. Set before Run; may be nil.
	CloseLog func(ctx context.Context, node string, source netip.Addr,
		end *iapmeshv1.AuditLogEnd) (*iapmeshv1.AuditLogEnd, []*iapmeshv1.AggregatorAddress)
	// AnswerStatus may answer a status request in place of the node's record; otherwise it returns nil. It also
	// gets the requests of nodes without a record, whose signatures are not verified.
	// Set before Run; may be nil.
	AnswerStatus func(ctx context.Context, req *iapmeshv1.MembershipStatusRequest,
		ekm [32]byte) *iapmeshv1.MembershipStatusResponse
	// UnknownNode returns a node without a record whose certificate has been verified, or nil. It is for the
	// rates alone. Set before Run; may be nil.
	UnknownNode func(id string) *keyring.Node

	admit   Admit
	locate  func() []*iapmeshv1.ControlNode
	find    func(node string) *iapmeshv1.Node // nil: nobody is told their status
	logger  *slog.Logger
	slots   chan struct{}
	sources ratelimit.Limiter
	keys    ratelimit.Limiter
	// Of joins by who holds the key: apart, because a flood of joins that only name it must not keep them out.
	proved ratelimit.Limiter
	// Of what nodes remember, by who holds a node's key: apart from strangers, who may share its address.
	reporters ratelimit.Limiter
	askers    ratelimit.Limiter // the same for status requests
	attempts  *prometheus.CounterVec

	restorations *Restorations // nil: none are served
	checks       *Checks       // nil: none are served
}

// NewServer makes a server; locate says where control nodes are; registerer may be nil.
func NewServer(
	admit Admit, locate func() []*iapmeshv1.ControlNode, logger *slog.Logger, registerer prometheus.Registerer,
) *Server {
	s := &Server{
		admit: admit, locate: locate, logger: logger, slots: make(chan struct{}, maxInFlight),
		sources:   ratelimit.Limiter{Rate: perSource, Burst: sourceBurst},
		keys:      ratelimit.Limiter{Rate: perKey, Burst: keyBurst},
		proved:    ratelimit.Limiter{Rate: perKey, Burst: keyBurst},
		reporters: ratelimit.Limiter{Rate: perReporter, Burst: reporterBurst},
		askers:    ratelimit.Limiter{Rate: perAsker, Burst: askerBurst},
		attempts: promauto.With(registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_join_attempts_total",
			Help: "Attempts to join through this node, by result: admitted, or the reason why not.",
		}, []string{"result"}),
	}
	return s
}

// Run serves the protocol's listener until ctx ends.
func (s *Server) Run(ctx context.Context, l net.Listener) error {
	g := grpc.NewServer(
		grpc.Creds(meshpeer.ServerCredentials()),
		grpc.MaxRecvMsgSize(keyring.MaxJoinBody+4<<10),
		grpc.MaxHeaderListSize(8<<10),
		grpc.MaxConcurrentStreams(1),
		grpc.ConnectionTimeout(joinTimeout),
		grpc.ChainUnaryInterceptor(fault.UnaryServer, meshpeer.GuardEntrance),
		grpc.ChainStreamInterceptor(fault.StreamServer, meshpeer.GuardEntranceStream),
	)
	iapmeshv1.RegisterEnrollServiceServer(compat.Server{Server: g}, s)
	if s.restorations != nil {
		iapmeshv1.RegisterRestorationServiceServer(compat.Server{Server: g}, restorationServer{Server: s})
	}
	if s.checks != nil {
		iapmeshv1.RegisterJoinCheckServiceServer(g, checkServer{Server: s})
	}
	stop := context.AfterFunc(ctx, g.Stop)
	defer stop()
	if err := g.Serve(l); err != nil && ctx.Err() == nil {
		return err
	}
	return nil
}

// Join implements EnrollService.
func (s *Server) Join(ctx context.Context, req *iapmeshv1.JoinRequest) (*iapmeshv1.JoinResponse, error) {
	resp, err := s.join(ctx, req)
	result := "admitted"
	if err != nil {
		result = fault.KindOf(err).String()
	}
	s.attempts.WithLabelValues(result).Inc()
	return resp, err
}

func (s *Server) join(ctx context.Context, req *iapmeshv1.JoinRequest) (*iapmeshv1.JoinResponse, error) {
	if s.admit == nil {
		return nil, fault.New(fault.Denied, "join: this node is not a control node: ask it for their addresses "+
			"(Locate)")
	}
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	source, ekm, err := s.caller(ctx, "join")
	if err != nil {
		return nil, err
	}
	// The key's id and proof are read here for the rate limit alone; nothing is believed of them before the
	// leader has verified the signatures.
	var body iapmeshv1.JoinBody
	if n := len(req.Body); n == 0 || n > keyring.MaxJoinBody || proto.Unmarshal(req.Body, &body) != nil ||
		len(body.KeyId) > maxKeyID {
		return nil, fault.New(fault.Unauthenticated, "join: unauthenticated: the message is not a join request")
	}
	// The leader admits a node that dials out only as a proxy.
	if err := admitEntered(ctx, "join", body.Addresses); err != nil {
		return nil, err
	}
	if rates, of := s.ratesOf(ctx, req, &body, ekm); !rates.Allow(of, time.Now()) {
		return nil, fault.New(fault.Unavailable, "join: too many attempts: wait a few seconds")
	}
	leave, err := s.place(ctx, "join")
	if err != nil {
		return nil, err
	}
	defer leave()
	resp, err := s.admit(ctx, &iapmeshv1.RelayJoinRequest{Join: req, ExportedKeyingMaterial: ekm[:],
		SourceAddress: source.String()})
	if err != nil {
		s.logger.Info("join attempt refused", "source", source.String(), "key", body.KeyId, "error", err)
	}
	return resp, err
}

// ratesOf says against which limit an attempt counts. Each token has a limit of its own, because one that was
// used is still valid, and its thief must not keep other nodes out.
func (s *Server) ratesOf(
	ctx context.Context, req *iapmeshv1.JoinRequest, body *iapmeshv1.JoinBody, ekm [32]byte,
) (*ratelimit.Limiter, string) {
	if keyring.VerifyJoin(keyring.SignerProvisioning, s.KeyOf(body.KeyId), ekm, req.Body,
		req.ProvisioningSignature) == nil {
		return &s.proved, body.KeyId
	}
	if s.TokenOf != nil && body.Token != "" {
		if id := s.TokenOf(ctx, body.KeyId, body.Token); id != "" {
			return &s.proved, "token " + id
		}
	}
	return &s.keys, body.KeyId
}

// locateFor tells no address over the entrance. It is open to the Internet, and needs only ids.
func (s *Server) locateFor(ctx context.Context) []*iapmeshv1.ControlNode {
	if !meshpeer.Entered(ctx) {
		return s.locate()
	}
	var nodes []*iapmeshv1.ControlNode
	for _, n := range s.locate() {
		n = proto.CloneOf(n)
		n.Address = n.NodeId
		nodes = append(nodes, n)
	}
	return nodes
}

// admitEntered refuses a call over the entrance for a node with these addresses, unless it dials out.
func admitEntered(ctx context.Context, what string, addresses *iapmeshv1.Addresses) error {
	if meshpeer.Entered(ctx) && !addresses.GetDialOut() {
		return fault.New(fault.Denied, "%s: %w", what, meshpeer.ErrNotForEntrance)
	}
	return nil
}

// Locate implements EnrollService.
func (s *Server) Locate(ctx context.Context, _ *iapmeshv1.LocateRequest) (*iapmeshv1.LocateResponse, error) {
	if _, _, err := s.caller(ctx, "locate"); err != nil {
		return nil, err
	}
	resp := &iapmeshv1.LocateResponse{ControlNodes: s.locateFor(ctx)}
	if s.Succession != nil {
		resp.Succession = s.Succession()
	}
	return resp, nil
}

// caller says from where the caller comes and what its connection exports, unless its source asks too often.
func (s *Server) caller(ctx context.Context, what string) (source netip.Addr, ekm [32]byte, err error) {
	if source, ekm, err = connection(ctx); err != nil {
		return source, ekm, err
	}
	if !s.sources.Allow(ratelimit.Network(source).String(), time.Now()) {
		return source, ekm, fault.New(fault.Unavailable, "%s: too many attempts: wait a few seconds", what)
	}
	return source, ekm, nil
}

// place waits until there is room for one more call that is answered.
func (s *Server) place(ctx context.Context, what string) (leave func(), err error) {
	select {
	case s.slots <- struct{}{}:
		return func() { <-s.slots }, nil
	case <-ctx.Done():
		return nil, fault.New(fault.Unavailable, "%s: too many concurrent attempts: try again", what)
	}
}

// connection says from where the caller comes and what its connection exports.
func connection(ctx context.Context) (netip.Addr, [32]byte, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return netip.Addr{}, [32]byte{}, fault.New(fault.Internal, "join: the call has no connection")
	}
	info, ok := p.AuthInfo.(meshpeer.AuthInfo)
	if !ok {
		return netip.Addr{}, [32]byte{}, fault.New(fault.Internal,
			"join: the call did not arrive at the mesh port")
	}
	addr, err := netip.ParseAddrPort(info.Conn.RemoteAddr().String())
	if err != nil {
		return netip.Addr{}, [32]byte{}, fault.New(fault.Internal, "join: remote address: %w", err)
	}
	ekm, err := exportKeyingMaterial(info.Conn.ConnectionState())
	return addr.Addr().Unmap(), ekm, err
}
