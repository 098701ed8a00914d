package identity_test

import (
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
)

// enrolledNode is a node's identity in its own data directory, together with the CAs of its mesh.
type enrolledNode struct {
	*identity.Identity
	config      identity.Config
	presented   *peer.Identity
	authorities map[string]*keyring.Authority
	keys        keyring.AuthorityKeys
	now         time.Time
}

func enroll(t *testing.T) *enrolledNode {
	t.Helper()
	dir := t.TempDir()
	n := &enrolledNode{
		config: identity.Config{Name: "n", Region: "r", Roles: []string{"control"}, Directory: seal.Directory{
			Path: dir, URLs: []string{seal.KeyFileURL(filepath.Join(dir, "seal.key"))}}},
		authorities: map[string]*keyring.Authority{}, keys: keyring.AuthorityKeys{}, now: time.Now(),
	}

	first, key, err := keyring.NewAuthority(nil, n.now, "mesh.test")
	check(t, err)
	n.authorities[first.Serial], n.keys[first.Serial] = &first, key

	n.Identity, err = identity.Open(t.Context(), n.config)
	check(t, err)
	check(t, n.Enroll("n-1", "m-1", "mesh.test", revision.Revision{Epoch: 1}, identity.Contact{
		Certificate: n.issue(t, first.Serial).Raw, Bundle: [][]byte{first.Certificate.Raw},
		ControlNodes: []leaderclient.ControlNode{{NodeID: "n-1", Region: "r", Address: "10.0.0.1:7700"}},
	}))
	n.presented, err = n.Present()
	check(t, err)
	return n
}

func (n *enrolledNode) issue(t *testing.T, serial string) *x509.Certificate {
	t.Helper()
	der, err := keyring.NewCSR(n.NodeKey())
	check(t, err)
	csr, err := keyring.ParseCSR(der)
	check(t, err)
	leaf, err := keyring.IssueNode(*n.authorities[serial], n.keys[serial],
		csr, keyring.NodeTemplate{TrustDomain: "mesh.test", Region: "r", NodeID: "n-1", Control: true, Now: n.now})
	check(t, err)
	return leaf
}

func (n *enrolledNode) view() *keyring.Snapshot {
	return keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Authorities: n.authorities})
}

// prepareAuthority adds the mesh's next CA.
func (n *enrolledNode) prepareAuthority(t *testing.T) *keyring.Authority {
	t.Helper()
	next, key, err := keyring.NewAuthority(nil, n.now, "mesh.test")
	check(t, err)
	n.keys[next.Serial] = key
	changed, err := keyring.PrepareAuthority(n.authorities, n.keys, next, n.now)
	check(t, err)
	n.authorities = map[string]*keyring.Authority{}
	for _, a := range changed {
		n.authorities[a.Serial] = &a
	}
	return n.authorities[next.Serial]
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// verifies reports whether a joining node that has pinned the given root would accept the certificate
// chain.
func verifies(t *testing.T, cert *tls.Certificate, pin [32]byte) bool {
	t.Helper()
	var chain []*x509.Certificate
	for _, der := range cert.Certificate {
		c, err := x509.ParseCertificate(der)
		check(t, err)
		chain = append(chain, c)
	}
	_, err := keyring.VerifyPinned(chain, pin, time.Now())
	return err == nil
}

func TestPresentedChainFollowsCARotation(t *testing.T) {
	t.Parallel()
	n := enroll(t)
	before := n.presented.Certificate()
	check(t, n.FollowAuthorities(n.presented, n.view()))
	if n.presented.Certificate() != before {
		t.Error("the presented chain changed although no CA changed")
	}

	next := n.prepareAuthority(t)
	pin := keyring.Pin(next.Certificate)
	if verifies(t, n.presented.Certificate(), pin) {
		t.Fatal("the chain verifies against the new root before FollowAuthorities was called")
	}
	check(t, n.FollowAuthorities(n.presented, n.view()))

	if !verifies(t, n.presented.Certificate(), pin) || !n.presented.Certificate().Leaf.Equal(before.Leaf) {
		t.Error("after FollowAuthorities, want the same leaf certificate with a chain that verifies against the new root")
	}
	if bundle, err := n.Bundle(); err != nil || !bundle.Roots.Equal(n.view().Roots()) {
		t.Errorf("the trust bundle differs from the mesh's roots (error %v)", err)
	}

	again, err := identity.Read(t.Context(), n.config.Directory)
	check(t, err)
	stored, err := again.Present()
	check(t, err)
	if !slices.EqualFunc(stored.Certificate().Certificate, n.presented.Certificate().Certificate, slices.Equal) {
		t.Error("the chain read from disk differs from the presented chain, want the new chain stored")
	}
}

func TestRenewedCertificateIsPresented(t *testing.T) {
	t.Parallel()
	n := enroll(t)
	next := n.prepareAuthority(t)
	leaf := n.issue(t, next.Serial)

	check(t, n.Renewed(n.presented, leaf.Raw, n.view().Chain(leaf)))

	for serial, a := range n.authorities {
		if !verifies(t, n.presented.Certificate(), keyring.Pin(a.Certificate)) {
			t.Errorf("the renewed chain does not verify against CA %s", serial)
		}
	}
	if key, ok := n.presented.Certificate().PrivateKey.(ed25519.PrivateKey); !ok || !key.Equal(n.NodeKey()) {
		t.Error("the presented private key is not the node's key")
	}

	presented := n.presented.Certificate()
	// If the view lacks the certificate's issuer, the chain is kept until the next renewal replaces it.
	check(t, n.FollowAuthorities(n.presented, enroll(t).view()))
	if n.presented.Certificate() != presented {
		t.Error("a view without the issuer changed the presented chain, want it unchanged")
	}

	for name, chain := range map[string][][]byte{"not a certificate": {[]byte("x")},
		"too many": slices.Repeat([][]byte{leaf.Raw}, keyring.MaxChain)} {
		if err := n.Renewed(n.presented, leaf.Raw, chain); err == nil || n.presented.Certificate() != presented {
			t.Errorf("%s: Renewed accepted the invalid chain, want an error and no change", name)
		}
	}
}

func TestOpenRejectsDataDirectoryOfAnotherNode(t *testing.T) {
	t.Parallel()
	n := enroll(t)
	for name, change := range map[string]struct {
		of   func(*identity.Config)
		want string // text of the expected error; empty for success
	}{
		"the same node":      {func(*identity.Config) {}, ""},
		"another name":       {func(c *identity.Config) { c.Name = "other" }, `name "other"`},
		"another region":     {func(c *identity.Config) { c.Region = "other" }, `region "other"`},
		"aggregator added":   {func(c *identity.Config) { c.Roles = []string{"control", "aggregator"} }, ""},
		"aggregator instead": {func(c *identity.Config) { c.Roles = []string{"aggregator"} }, "needs a new join"},
		"another role":       {func(c *identity.Config) { c.Roles = []string{"proxy"} }, "roles [proxy]"},
		"an additional role": {func(c *identity.Config) { c.Roles = []string{"proxy", "control"} }, "roles [control proxy]"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := n.config
			change.of(&c)
			id, err := identity.Open(t.Context(), c)
			if change.want == "" {
				check(t, err)
				if !id.NodeKey().Equal(n.NodeKey()) || !id.Enrolled() || id.NodeID != "n-1" || id.MeshID != "m-1" ||
					!slices.Equal(id.ControlNodes(), n.ControlNodes()) {
					t.Errorf("reopened identity = %+v, want the enrolled node's key, IDs and control nodes", id.Public)
				}
				return
			}
			if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), change.want) {
				t.Errorf("Open: got error %v, want Invalid with %q", err, change.want)
			}
		})
	}
}

func TestReadEmptyDataDirectoryReturnsNotFound(t *testing.T) {
	t.Parallel()
	dir := seal.Directory{Path: t.TempDir()}
	if _, err := identity.Read(t.Context(), dir); !fault.Is(err, fault.NotFound) {
		t.Errorf("Read: got error %v, want NotFound", err)
	}
	if files, err := os.ReadDir(dir.Path); err != nil || len(files) > 0 {
		t.Errorf("directory contents after Read = %v, %v; want it still empty", files, err)
	}
}
