package integration_test

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// impostor is a mock control node that tells every caller that it is revoked.
type impostor struct {
	ca      *snapshotfile.Snapshot             // the snapshot whose active CA signs the impostor's certificate
	key     ed25519.PrivateKey                 // if nil, a new key is generated
	id      string                             // if empty, the node ID is derived from key
	restore *iapmeshv1.AnnounceRestoreResponse // may be nil

	asked atomic.Int32
}

// Snapshot implements peer.Trust.
func (*impostor) Snapshot() *keyring.Snapshot { return nil }

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (i *impostor) certificate(t *testing.T) *peer.Identity {
	t.Helper()
	opening, err := seal.ParseSealingKey(i.ca.OpeningKey)
	noError(t, err)
	first := &restore.FirstNode{OpeningKey: opening}
	for _, g := range i.ca.Groups {
		first.Groups = append(first.Groups,
			&iapmeshv1.RecipientGroupWrap{Name: g.Name, Version: g.Version, Wrapped: g.Wrapped})
	}
	ca, caKey, err := (&restore.Rebootstrap{Entries: i.ca.Entries, Revision: i.ca.Revision, FirstNode: first}).Authority()
	noError(t, err)

	if i.key == nil {
		_, i.key, err = ed25519.GenerateKey(nil)
		noError(t, err)
	}
	if i.id == "" {
		i.id = keyring.NodeID(i.key.Public().(ed25519.PublicKey))
	}
	der, err := keyring.NewCSR(i.key)
	noError(t, err)
	csr, err := keyring.ParseCSR(der)
	noError(t, err)
	leaf, err := keyring.IssueNode(*ca, caKey, csr, keyring.NodeTemplate{TrustDomain: i.ca.TrustDomain,
		Region: "eu-west", NodeID: i.id, Control: true, Now: time.Now()})
	noError(t, err)

	cert, err := peer.NewIdentity(&tls.Certificate{Certificate: [][]byte{leaf.Raw, ca.Certificate.Raw},
		Leaf: leaf, PrivateKey: i.key})
	noError(t, err)
	return cert
}

// serve listens on loopback until the test ends, and returns the address.
func (i *impostor) serve(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	noError(t, err)
	port, err := peer.NewPort(peer.Config{Listener: listener, Identity: i.certificate(t), Trust: i})
	noError(t, err)
	joins, err := port.Listen(peer.ProtoJoin, peer.Nobody)
	noError(t, err)

	server := enroll.NewServer(nil, func() []*iapmeshv1.ControlNode { return nil }, slog.New(slog.DiscardHandler), nil)
	server.AnswerMembership(func(string) *iapmeshv1.Node { return nil })
	server.AnswerStatus = func(
		context.Context, *iapmeshv1.MembershipStatusRequest, [32]byte,
	) *iapmeshv1.MembershipStatusResponse {
		i.asked.Add(1)
		return &iapmeshv1.MembershipStatusResponse{State: iapmeshv1.NodeState_NODE_STATE_REVOKED,
			Since: state.Stamp(time.Now())}
	}
	server.ServeRestorations(enroll.Restorations{
		AnnounceRestore: func() (*iapmeshv1.AnnounceRestoreResponse, error) {
			if i.restore == nil {
				return nil, fault.New(fault.NotFound, "never restored")
			}
			return i.restore, nil
		},
		ReportDenials: func(
			context.Context, *iapmeshv1.ReportDenialsRequest, [32]byte,
		) (*iapmeshv1.ReportDenialsResponse, error) {
			return &iapmeshv1.ReportDenialsResponse{}, nil
		},
	})

	var running sync.WaitGroup
	running.Go(func() { _ = port.Run(t.Context()) })
	running.Go(func() { _ = server.Run(t.Context(), joins) })
	t.Cleanup(running.Wait)
	return listener.Addr().String()
}

func TestProxyKeepsServingWhenContactingFakeControlNodes(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	running, restarted := mesh.AddNode("running", "proxy"), mesh.AddNode("restarted", "proxy")
	revoked := mesh.AddNode("revoked", "control")
	mesh.Eventually("a control node is revoked", func() bool { return mesh.TryRevokeNode("revoked-1") == nil })
	revoked.Stop()
	config := revoked.Config()
	revokedID, err := identity.Read(t.Context(), config.SealedDirectory())
	noError(t, err)

	retired := mesh.Open(mesh.Save("retired.snapshot"))
	activateNextCA(mesh)
	active := mesh.Open(mesh.Save("active.snapshot"))

	seedPublic, seedKey, err := ed25519.GenerateKey(nil)
	noError(t, err)
	seed := keyring.NodeID(seedPublic)
	statement := keyring.RestorationStatement{Mesh: active.Mesh, Kind: keyring.RestoreSnapshot, OldEpoch: 1,
		NewEpoch: 2, SeedNode: seed, Time: time.Now(), SnapshotTime: time.Now()}
	signature, err := backup.Sign(mesh.Profile(), &statement)
	noError(t, err)
	owner, err := mesh.Profile().PrivateKey()
	noError(t, err)
	announce := func(signature []byte) *iapmeshv1.AnnounceRestoreResponse {
		return &iapmeshv1.AnnounceRestoreResponse{Signature: signature,
			Statement: state.RestorationProto(&keyring.Restoration{Statement: statement}).Statement,
			By:        keyring.AdminID(owner.Public().(ed25519.PublicKey))}
	}

	impostors := map[*nodetest.Region]map[string]*impostor{
		running: {
			"the active CA": {ca: active},
		},
		restarted: {
			"a retired CA":                      {ca: retired},
			"a retired CA, with a known id":     {ca: retired, id: mesh.In("eu-west").NodeID()},
			"a retired CA, replaying a restore": {ca: retired, id: seed, restore: announce(signature)},
			"a restore that no owner signed": {ca: active, key: seedKey,
				restore: announce(ed25519.Sign(seedKey, statement.Message()))},
			"a revoked control node": {ca: active, key: revokedID.NodeKey()},
		},
	}

	ana := running.SignIn("ana@example.com")
	restarted.EventuallyServes(ana)
	for proxy, servers := range impostors {
		proxy.Stop()
		for _, server := range servers {
			address := server.serve(t)
			proxy.Configure(func(c *node.Config) { c.Join.Addresses = append(c.Join.Addresses, address) })
		}
	}

	running.Start()
	for _, name := range []string{"first", "second"} { // by the second change, the proxy has also received a pong
		mesh.IssueKey(name, nil)
		at := state.RevisionOf(mesh.Status().Revision)
		mesh.Eventually("the running proxy has applied the change", func() bool {
			return !state.RevisionOf(mesh.Node("running-1").GetReport().GetRevision()).Before(at)
		})
	}

	mesh.In("eu-west").Stop()
	restarted.Start()

	for proxy, servers := range impostors {
		for name, server := range servers {
			mesh.Eventually(proxy.Name+" outlasts "+name, func() bool { return server.asked.Load() >= 3 })
		}
		proxy.AwaitReady()
		proxy.Serves(ana, http.StatusOK)
	}
}
