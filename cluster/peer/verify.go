package peer

import (
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
)

// requirement describes an acceptable peer. The peer must be admitted by policy and, if node is set, have
// that ID.
type requirement struct {
	policy Policy
	node   string
	self   ownKey // this node's key, which is exempt from source address checks
}

// credential describes a peer that has proved possession of its leaf certificate's key in the handshake. A
// check decides whether that peer is trusted.
type credential struct {
	pub     ed25519.PublicKey
	id      keyring.ID
	chain   []*x509.Certificate
	inbound bool       // whether the peer dialed this node
	source  netip.Addr // the peer's IP address, if inbound
	entered bool       // the connection arrived through the entrance
}

// arrivedOver marks the credential as inbound, and records its source address and whether it came through the
// entrance.
func (c *credential) arrivedOver(raw net.Conn) {
	c.inbound, c.entered = true, isEntered(raw)
	if tcp, ok := raw.RemoteAddr().(*net.TCPAddr); ok {
		c.source = tcp.AddrPort().Addr().Unmap().WithZone("")
	}
}

// check decides whether to admit the holder of a credential. The credential is nil for an anonymous peer.
type check func(*credential) (Info, error)

// readCredential extracts the peer's credential from the TLS connection state.
func readCredential(cs tls.ConnectionState) (*credential, error) {
	if len(cs.PeerCertificates) == 0 {
		return nil, fault.New(fault.Unauthenticated, "verify peer: it sent no certificate")
	}
	leaf := cs.PeerCertificates[0]
	pub, ok := leaf.PublicKey.(ed25519.PublicKey)
	if !ok {
		return nil, fault.New(fault.Unauthenticated, "verify peer: its key is not Ed25519")
	}
	id, err := keyring.ParseID(leaf)
	if err != nil {
		return nil, fmt.Errorf("verify peer: %w", err)
	}
	return &credential{pub: pub, id: id, chain: cs.PeerCertificates}, nil
}

// verifyConnection is a tls.Config.VerifyConnection callback that runs the check in every handshake.
func (c check) verifyConnection(cs tls.ConnectionState) error {
	cred, err := readCredential(cs)
	if err != nil {
		return err
	}
	_, err = c(cred)
	return err
}

// verifyFrom is like verifyConnection, but for an inbound connection, whose origin it adds to the credential.
func (c check) verifyFrom(raw net.Conn, cs tls.ConnectionState) error {
	cred, err := readCredential(cs)
	if err != nil {
		return err
	}
	cred.arrivedOver(raw)
	_, err = c(cred)
	return err
}

// byRecord decides whether to admit the holder of a credential, based only on the records in the view.
func byRecord(view *keyring.Snapshot, cred *credential, want requirement, now time.Time) (Info, error) {
	if view == nil {
		return Info{}, fault.New(fault.Unavailable, "verify peer: this node has no view of the mesh yet")
	}

	id, pub := cred.id, cred.pub
	if id.TrustDomain != view.Mesh.TrustDomain {
		return Info{}, fault.New(fault.Unauthenticated, "verify peer: its trust domain is %q, not %q",
			id.TrustDomain, view.Mesh.TrustDomain)
	}
	if id.Kind == keyring.KindAdmin {
		return adminByRecord(view, cred, want, now)
	}

	// Look the node up by the ID in its certificate, not by key, so that one key can never act as two nodes.
	node := view.Node(id.Node)
	switch {
	case node == nil || !pub.Equal(node.PublicKey):
		return Info{}, fault.New(fault.Unauthenticated, "verify peer: its key does not belong to node/%s", id.Node)
	case !node.Trusted() && want.policy != KnownNode:
		return Info{}, fault.New(fault.Denied, "verify peer: node/%s is %s", node.ID, node.State)
	case want.node != "" && want.node != node.ID:
		return Info{}, fault.New(fault.Unauthenticated, "verify peer: node/%s responded at the address of node/%s",
			node.ID, want.node)
	case !want.policy.admitsNode(node):
		return Info{}, fault.New(fault.Denied, "verify peer: node/%s may not use this protocol: it is for %s",
			node.ID, want.policy)
	case cred.entered && !node.Addresses.DialOut:
		return Info{}, fault.New(fault.Denied, "verify peer: node/%s: %w", node.ID, ErrNotForEntrance)
	// Connections under the Proxy policy have no limit, so private nodes must not open them.
	case cred.inbound && want.policy == Proxy && node.Private:
		return Info{}, fault.New(fault.Denied, "verify peer: node/%s is private and may not send requests", node.ID)
	}

	if cred.inbound && !want.self.equals(pub) {
		if err := view.AdmitsSource(node, cred.source); err != nil {
			return Info{}, fmt.Errorf("verify peer: node/%s: %w", node.ID, err)
		}
	}
	return Info{Node: node}, nil
}

// ownKey is this node's own public key. A node that connects to itself, as the leader does, is exempt from
// source address checks because the operating system may pick any local address.
type ownKey ed25519.PublicKey

func (k ownKey) equals(pub ed25519.PublicKey) bool {
	return len(k) > 0 && ed25519.PublicKey(k).Equal(pub)
}

// refusedAdminError is a verification error that identifies the revoked or expired administrator.
type refusedAdminError struct {
	error
	admin *keyring.Admin
}

func (e *refusedAdminError) Unwrap() error { return e.error }

func adminByRecord(view *keyring.Snapshot, cred *credential, want requirement, now time.Time) (Info, error) {
	id, admin := cred.id, view.AdminByKey(cred.pub)

	// Attribute a refusal to the administrator only if the mesh issued the certificate. Public keys are not
	// secret, so anyone could put the administrator's key in a certificate.
	attribute := func(err error) error {
		if len(cred.chain) == 0 || view.IssuerOf(cred.chain[0]) == nil {
			return err
		}
		return &refusedAdminError{err, admin}
	}

	switch {
	case admin == nil || admin.Name != id.Name:
		return Info{}, fault.New(fault.Unauthenticated, "verify peer: its key does not belong to administrator %q",
			id.Name)
	case !admin.RevokedAt.IsZero():
		return Info{}, attribute(fault.New(fault.Denied, "verify peer: admin/%s is revoked", admin.ID))
	case now.After(admin.ExpiresAt.Add(keyring.Skew)):
		return Info{}, attribute(fault.New(fault.Unauthenticated,
			"verify peer: the credential of admin/%s expired at %s", admin.ID,
			phrase.Time(admin.ExpiresAt)))
	case want.policy != Admin:
		return Info{}, fault.New(fault.Denied, "verify peer: admin/%s may not use this protocol: it is for %s",
			admin.ID,
			want.policy)
	}
	return Info{Admin: admin}, nil
}

func (p Policy) admitsNode(n *keyring.Node) bool {
	if p == DialOut {
		return n.Addresses.DialOut
	}
	if p == Entrance {
		return n.HasRole(keyring.RoleProxy) && !n.Private && !n.Addresses.DialOut
	}
	return p == AnyNode || p == KnownNode || p == ControlNode && n.HasRole(keyring.RoleControl) ||
		p == Proxy && n.HasRole(keyring.RoleProxy)
}

func (p Policy) valid() bool {
	return slices.Contains([]Policy{Nobody, AnyNode, KnownNode, ControlNode, Proxy, DialOut, Entrance, Admin}, p)
}

// Bundle verifies a server by its certificate chain, including expiry. It is for clients that have no view,
// such as the CLI or a node that has just joined. The server must be a control node, unless Node or AnyNode
// is set.
type Bundle struct {
	Roots       *x509.CertPool
	TrustDomain string
	// Node is the ID of the node that ClientTLS requires, whatever its role. If empty, any control node is
	// accepted.
	Node string
	// AnyNode accepts any node of the mesh. Use it only if the request contains no secrets and the response is
	// not trusted.
	AnyNode bool
	Revoked []string         // IDs of nodes to reject even though their certificates have not expired
	Clock   func() time.Time // used by ClientTLS; defaults to time.Now
}

func (b Bundle) verify(cred *credential, node string, now time.Time) error {
	id := cred.id
	switch {
	case b.Roots == nil: // x509 would fall back to the system roots
		return fault.New(fault.Unauthenticated, "verify server: there are no trusted root certificates")
	case id.TrustDomain != b.TrustDomain:
		return fault.New(fault.Unauthenticated, "verify server: its trust domain is %q, not %q",
			id.TrustDomain, b.TrustDomain)
	case id.Kind != keyring.KindControl && (b.Node == "" && !b.AnyNode || id.Kind != keyring.KindNode):
		return fault.New(fault.Denied, "verify server: %s is not a control node", id)
	case slices.Contains(b.Revoked, id.Node):
		return fault.New(fault.Denied, "verify server: the mesh no longer trusts node/%s", id.Node)
	case node != "" && node != id.Node:
		return fault.New(fault.Unauthenticated, "verify server: node/%s responded at the address of node/%s",
			id.Node, node)
	}

	between := x509.NewCertPool()
	for _, c := range cred.chain[1:min(len(cred.chain), keyring.MaxChain)] {
		between.AddCert(c)
	}
	if _, err := cred.chain[0].Verify(x509.VerifyOptions{Roots: b.Roots, Intermediates: between,
		CurrentTime: now}); err != nil {
		return fault.New(fault.Unauthenticated, "verify server: %w", err)
	}
	return nil
}

// ClientTLS returns a configuration for a standard TLS client, such as a gRPC library, that verifies the
// server against the bundle and presents cert. If cert is nil, no client certificate is presented. The caller
// must set the ALPN protocols.
func (b Bundle) ClientTLS(cert *tls.Certificate) *tls.Config {
	clock := b.Clock
	fallback.Clock(&clock)
	c := &tls.Config{
		MinVersion:         tls.VersionTLS13,
		InsecureSkipVerify: true, //nolint:gosec // a host name proves no node: VerifyConnection decides
		VerifyConnection: check(func(cred *credential) (Info, error) {
			return Info{}, b.verify(cred, b.Node, clock())
		}).verifyConnection,
	}
	if cert != nil {
		c.Certificates = []tls.Certificate{*cert}
	}
	return c
}
