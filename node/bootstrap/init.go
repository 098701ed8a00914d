// Package bootstrap creates the initial state of a mesh and the data directory of its first control node,
// which package node then runs. Init creates a new mesh, Restore starts from a snapshot, and Recover starts
// from the last surviving control node. Migrate moves a mesh to another storage engine. All of them write to
// an engine that no node uses yet, so each can be repeated if it is interrupted.
package bootstrap

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/identity"
)

// InitConfig configures a new mesh. Config is the first node's configuration, which must have the control
// role.
type InitConfig struct {
	node.Config
	TrustDomain string // SPIFFE trust domain, such as mesh.example.com
	Admin       string // name of the first administrator
	Grants      []keyring.Role
	Logger      *slog.Logger
	// Keys, if set, are issued instead of the bootstrap key, and Grants is ignored. Init sets their PublicKey,
	// By and Now fields. The first node is attributed to the first key.
	Keys []keyring.KeyRequest
	// Token is the bootstrap key's token rule, and applies only if Keys is empty. If nil, the key requires no
	// token. Init sets the audience of this rule and of the rules in Keys.
	Token *keyring.TokenRule
	// FirstNodeUsesKey makes the first node consume one use of the first key, as if it had joined with that
	// key.
	FirstNodeUsesKey bool
}

// Created is the result of Init. The provisioning secrets and the administrator's key are not stored anywhere
// else.
type Created struct {
	MeshID    string
	NodeID    string
	Bootstrap keyring.ProvisioningSecret
	Key       keyring.Key
	Profile   profile.Profile
	Secrets   []keyring.ProvisioningSecret // in the order of InitConfig.Keys; the first is Bootstrap
}

// Init creates a mesh in a new data directory: its CA, its first control node, an administrator and one
// bootstrap key.
func Init(ctx context.Context, c InitConfig) (*Created, error) {
	if !c.HasRole(keyring.RoleControl) {
		return nil, fault.New(fault.Invalid, "roles %v: the first node of a mesh must be a control node", c.Roles)
	}
	if err := c.Validate(); err != nil {
		return nil, err
	}

	advertised, err := c.Addresses()
	if err != nil {
		return nil, err
	}
	if c.DataDir, err = filepath.Abs(c.DataDir); err != nil {
		return nil, fault.New(fault.Invalid, "data_dir: %w", err)
	}

	id, err := identity.Open(ctx, c.IdentityConfig())
	if err != nil {
		return nil, err
	}
	if id.Enrolled() {
		return nil, fault.New(fault.Conflict, "%s already belongs to node %s of mesh %s", c.DataDir,
			id.NodeID, id.MeshID)
	}

	f, err := newBootstrap(&c, id, advertised)
	if err != nil {
		return nil, err
	}
	b := &f.bootstrap
	target := engine{config: &c.Config, id: id, node: b.Node.ID, address: advertised.Mesh, logger: c.Logger}
	if err := target.run(ctx, func(ctx context.Context, s newStore) error {
		return control.Found(ctx, s, *b)
	}); err != nil {
		return nil, err
	}

	if err := id.RaiseFormat(feature.Baseline()); err != nil {
		return nil, err
	}
	err = id.Enroll(b.Node.ID, b.Mesh.ID, c.TrustDomain, revision.Revision{Epoch: 1}, identity.Contact{
		Certificate: f.certificate.Raw, Bundle: [][]byte{b.Authority.Certificate.Raw},
		ControlNodes: []leaderclient.ControlNode{{NodeID: b.Node.ID, Region: c.Region, Address: advertised.Mesh}},
	})
	if err != nil {
		return nil, err
	}

	return &Created{MeshID: b.Mesh.ID, NodeID: b.Node.ID, Bootstrap: f.secrets[0], Key: f.bootstrap.Keys[0],
		Profile: f.profile, Secrets: f.secrets}, nil
}

// bootstrap holds everything that Init generates before it commits anything.
type bootstrap struct {
	bootstrap   control.Bootstrap
	secrets     []keyring.ProvisioningSecret
	certificate *x509.Certificate
	profile     profile.Profile
}

func newBootstrap(c *InitConfig, id *identity.Identity, advertised keyring.Addresses) (*bootstrap, error) {
	now := time.Now().UTC().Truncate(time.Millisecond)
	authority, caKey, err := keyring.NewAuthority(rand.Reader, now, c.TrustDomain)
	if err != nil {
		return nil, err
	}
	keys, secrets, err := firstKeys(c, authority, now)
	if err != nil {
		return nil, err
	}

	member, err := id.Member()
	if err != nil {
		return nil, err
	}
	node, err := newControlNode(&c.Config, id, advertised, now)
	if err != nil {
		return nil, err
	}
	node.ProvisioningKey, node.BoundKey = keys[0].ID, keys[0].ID

	if c.FirstNodeUsesKey {
		keys[0], err = keyring.AdmitJoin(keys[0],
			keyring.JoinFacts{Now: now, Node: node.ID, Name: node.Name, Roles: node.Roles, Region: node.Region})
		if err != nil {
			return nil, err
		}
	}

	f := &bootstrap{secrets: secrets}
	if f.certificate, err = issueNodeCertificate(authority, caKey, id.NodeKey(), node, c.TrustDomain,
		now); err != nil {
		return nil, err
	}
	admin, err := f.issueAdmin(c, authority, caKey, now)
	if err != nil {
		return nil, err
	}

	mesh := keyring.Mesh{ID: "m-" + hex.EncodeToString(derive.Random(8)), TrustDomain: c.TrustDomain,
		CreatedWith: version.Current().Version, CreatedAt: now}
	f.profile.Mesh, f.profile.ControlNodes = mesh.ID, []string{advertised.Mesh}
	f.bootstrap = control.Bootstrap{
		Mesh: mesh, Authority: &authority, AuthorityKey: caKey, Node: node, SealingKey: member.Key, Admin: admin,
		Keys: keys,
	}
	return f, nil
}

// firstKeys issues the initial provisioning keys of a new mesh.
func firstKeys(
	c *InitConfig, a keyring.Authority, now time.Time,
) (keys []keyring.Key, secrets []keyring.ProvisioningSecret, _ error) {
	requests := c.Keys
	if len(requests) == 0 {
		requests = []keyring.KeyRequest{keyring.BootstrapRequest(nil, "init", now)}
		requests[0].Token = c.Token
		if len(c.Grants) > 0 {
			requests[0].Grants = c.Grants
		}
	}

	for _, request := range requests {
		secret, err := keyring.GenerateKey(keyring.Pin(a.Certificate), rand.Reader)
		if err != nil {
			return nil, nil, err
		}
		request.PublicKey, request.By, request.Now = secret.PublicKey(), "init", now
		if request.Token != nil {
			if err := jointoken.CheckRule(request.Token); err != nil {
				return nil, nil, err
			}
			request.Token, secret = request.Token.For(request.Name, c.TrustDomain), secret.AsPublic()
		}

		key, err := keyring.IssueKey(request)
		if err != nil {
			return nil, nil, err
		}
		keys, secrets = append(keys, key), append(secrets, secret)
	}
	return keys, secrets, nil
}

// newControlNode returns the record of a mesh's first node, without its provisioning key.
func newControlNode(
	c *node.Config, id *identity.Identity, advertised keyring.Addresses, now time.Time,
) (*keyring.Node, error) {
	member, err := id.Member()
	if err != nil {
		return nil, err
	}
	public := id.NodeKey().Public().(ed25519.PublicKey)
	return &keyring.Node{
		ID: keyring.NodeID(public), Name: c.Name, Region: c.Region, Roles: c.KeyringRoles(), Addresses: advertised,
		PublicKey: public, SealingPublicKey: member.Key.PublicKey(),
		SessionPublicKey: id.SessionKey().Public().(ed25519.PublicKey), State: keyring.NodeActive,
		JoinID:     hex.EncodeToString(id.JoinID),
		EnrolledAt: now, StateSince: now, CertExpiresAt: now.Add(keyring.NodeCertLife),
		Features: feature.All().Names(),
	}, nil
}

func requestOf(key ed25519.PrivateKey) (*x509.CertificateRequest, error) {
	der, err := keyring.NewCSR(key)
	if err != nil {
		return nil, err
	}
	return keyring.ParseCSR(der)
}

func issueNodeCertificate(
	a keyring.Authority, caKey, nodeKey ed25519.PrivateKey, n *keyring.Node, trustDomain string, now time.Time,
) (*x509.Certificate, error) {
	csr, err := requestOf(nodeKey)
	if err != nil {
		return nil, err
	}
	return keyring.IssueNode(a, caKey, csr, keyring.NodeTemplate{TrustDomain: trustDomain, Region: n.Region,
		NodeID: n.ID, Control: true, Now: now})
}

func (f *bootstrap) issueAdmin(
	c *InitConfig, a keyring.Authority, caKey ed25519.PrivateKey, now time.Time,
) (*keyring.Admin, error) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, fault.New(fault.Internal, "generate the administrator's key: %w", err)
	}
	admin, err := keyring.NewAdmin(c.Admin, keyring.Owner, public, now)
	if err != nil {
		return nil, err
	}

	csr, err := requestOf(private)
	if err != nil {
		return nil, err
	}
	cert, err := keyring.IssueAdmin(a, caKey, csr,
		keyring.AdminTemplate{TrustDomain: c.TrustDomain, Name: c.Admin, Now: now})
	if err != nil {
		return nil, err
	}

	pkcs8, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		return nil, fault.New(fault.Internal, "encode the administrator's key: %w", err)
	}
	f.profile = profile.Profile{
		TrustDomain: c.TrustDomain, Name: c.Admin, Roots: profile.CertificatePEM(a.Certificate.Raw),
		Certificate: profile.CertificatePEM(cert.Raw),
		Key:         string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8})),
	}
	return &admin, nil
}
