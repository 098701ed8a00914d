package membership

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"slices"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxAnswer limits the size of a response from a server that may not be verified yet.
const maxAnswer = 64 << 10

// server is an open connection to another node over the join protocol. The peer is not trusted yet: it has
// only proved that it owns the public key in the key field.
type server struct {
	address    string
	id, region string // as claimed by its certificate
	control    bool   // whether its certificate claims that it is a control node
	key        ed25519.PublicKey
	chain      []*x509.Certificate
	ekm        [32]byte
	conn       *peer.Conn
	client     *grpc.ClientConn

	located *iapmeshv1.LocateResponse          // nil until locate has been called
	restore *iapmeshv1.AnnounceRestoreResponse // nil if its mesh was never restored
}

// newServer takes ownership of conn, and closes it on error.
func newServer(conn *peer.Conn, address string) (_ *server, err error) {
	defer func() {
		if err != nil {
			_ = conn.Close()
		}
	}()

	tls := conn.ConnectionState()
	id, err := keyring.ParseID(tls.PeerCertificates[0])
	if err != nil {
		return nil, err
	}
	ekm, err := tls.ExportKeyingMaterial(enroll.ExporterLabel, nil, 32)
	if err != nil {
		return nil, fault.New(fault.Internal, "export keying material: %w", err)
	}
	client, err := grpc.NewClient("passthrough:///"+conn.RemoteAddr().String(),
		append(conn.DialOptions(), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxAnswer)))...)
	if err != nil {
		return nil, fault.New(fault.Internal, "connect to %s: %w", address, err)
	}

	key, _ := tls.PeerCertificates[0].PublicKey.(ed25519.PublicKey) // the handshake accepts no other type
	return &server{address: address, id: id.Node, region: id.Region, control: id.Kind == keyring.KindControl,
		key: key, chain: tls.PeerCertificates, ekm: [32]byte(ekm), conn: conn, client: client}, nil
}

func (s *server) close() {
	s.client.Close()
	_ = s.conn.Close()
}

// knownTo reports whether a view has the server's key as a trusted control node.
func (s *server) knownTo(v *state.View) bool {
	return v.Keyring.IsControl(s.id) && s.key.Equal(v.Keyring.Nodes[s.id].PublicKey)
}

// locate asks the server where the control nodes are.
func (s *server) locate(ctx context.Context) error {
	resp, err := iapmeshv1.NewEnrollServiceClient(s.client).Locate(ctx, &iapmeshv1.LocateRequest{})
	if err != nil {
		return fault.FromStatus(err)
	}

	resp.ControlNodes = resp.ControlNodes[:min(len(resp.ControlNodes), maxAddresses)]
	s.located = resp
	return nil
}

// controlNodes returns minimal records of the control nodes that the server has reported. The server itself
// comes last, with the address that is known to work.
func (s *server) controlNodes() (out []*keyring.Node) {
	self := &iapmeshv1.ControlNode{NodeId: s.id, Region: s.region, Address: s.address, PublicKey: s.key}
	for _, n := range append(slices.Clone(s.located.GetControlNodes()), self) {
		if len(n.PublicKey) == ed25519.PublicKeySize {
			out = append(out, &keyring.Node{ID: n.NodeId, Name: n.NodeId, Region: n.Region, PublicKey: n.PublicKey,
				Roles: []keyring.Role{keyring.RoleControl}, State: keyring.NodeActive,
				Addresses: keyring.Addresses{Mesh: n.Address}})
		}
	}
	return out
}

// otherAddresses returns the addresses of the given control nodes, except this node's own.
func (m *Membership) otherAddresses(nodes []leaderclient.ControlNode) (out []string) {
	for _, n := range nodes {
		if n.NodeID != m.Identity.NodeID {
			out = append(out, n.Address)
		}
	}
	return out
}

// contactAll connects concurrently to the given addresses, and to any further addresses that those servers
// report. It calls found for each control node that may belong to this mesh, one at a time. The connections
// stay open until closeAll is called.
func (m *Membership) contactAll(
	ctx context.Context, addresses []string, found func(*server),
) (closeAll func()) {
	type result struct {
		address string
		server  *server
		err     error
	}

	results, asked := make(chan result, maxAddresses), map[string]bool{}
	ask := func(address string) {
		if asked[address] || len(asked) == maxAddresses {
			return
		}
		asked[address] = true
		go func() {
			s, err := m.contact(ctx, address)
			results <- result{address, s, err}
		}()
	}

	for _, address := range addresses {
		ask(address)
	}

	var open []*server
	for received := 0; received < len(asked); received++ {
		r := <-results
		if r.err != nil {
			if ctx.Err() == nil {
				m.Quiet.Info("no control node responded at this address", "address", r.address, "error", r.err)
			}
			continue
		}

		s := r.server
		for _, n := range s.located.GetControlNodes() {
			ask(n.Address)
		}
		repeated := slices.ContainsFunc(open, func(other *server) bool { return other.key.Equal(s.key) })
		open = append(open, s)
		if s.control && !repeated && s.id != m.Identity.NodeID {
			found(s)
		}
	}

	return func() {
		for _, s := range open {
			s.close()
		}
	}
}

// contact connects to an address, and fetches what is needed to decide whether to trust the server.
func (m *Membership) contact(ctx context.Context, address string) (_ *server, err error) {
	ctx, cancel := context.WithTimeout(ctx, AnswerWithin)
	defer cancel()

	conn, err := m.Dialer.DialUnverified(ctx, address)
	if err != nil {
		return nil, err
	}
	s, err := newServer(conn, address)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			s.close()
		}
	}()

	if v := m.Source.Load(); !s.knownTo(v) {
		if err := s.locate(ctx); err != nil {
			return nil, err
		}
		if !s.control {
			return s, nil // a non-control node only provides address hints
		}
		if err := v.Keyring.VerifyRelatedControlNode(s.chain, s.located.Succession, m.Now()); err != nil {
			return nil, err
		}
	}

	s.restore, err = iapmeshv1.NewRestorationServiceClient(s.client).AnnounceRestore(ctx,
		&iapmeshv1.AnnounceRestoreRequest{})
	if err := fault.FromStatus(err); err != nil && !fault.Is(err, fault.NotFound) {
		return nil, err
	}
	return s, nil
}
