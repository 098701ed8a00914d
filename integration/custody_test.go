package integration_test

import (
	"context"
	"crypto/x509"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const (
	active  = iapmeshv1.AuthorityState_AUTHORITY_STATE_ACTIVE
	retired = iapmeshv1.AuthorityState_AUTHORITY_STATE_RETIRED
)

// The test keeps using the profile from the mesh's creation, which trusts only the first root CA.
func TestCARotatesWhileMeshServes(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	edge := mesh.AddNode("edge", "proxy")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	edge.EventuallyServes(ana)

	edge.Stop()
	mesh.OutlastSilence()

	pins := [][32]byte{mesh.BootstrapPin()}
	var next *iapmeshv1.AuthorityStatus
	for n := range 2 {
		serial := mesh.RotateAuthority()
		mesh.Eventually("the new CA is active and the previous one is retired", func() bool {
			for _, region := range mesh.Regions()[:3] {
				region.Serves(ana, http.StatusOK) // users must be served at every step of the rotation
				for i, pin := range pins {
					if _, err := dialPinned(mesh, region, pin); err != nil {
						t.Fatalf("rotation %d: a joining node that pins root %d cannot connect: %v", n, i, err)
					}
				}
			}
			all := mesh.Authorities()
			i := slices.IndexFunc(all, func(a *iapmeshv1.AuthorityStatus) bool { return a.Authority.Serial == serial })
			switch {
			case i < 1:
				return false // a newly elected leader's view may not have the new CA yet
			case i != len(all)-1:
				t.Fatalf("serial of the newest CA = %s, want the serial that the rotation returned",
					all[len(all)-1].Authority.Serial)
			}
			next = all[i]
			return next.Authority.State == active && all[i-1].Authority.State == retired
		})

		pins = append(pins, [32]byte(next.Pin))
		mesh.Eventually("every node has a certificate from the new CA that verifies against every root", func() bool {
			for _, region := range mesh.Regions()[:3] {
				for i, pin := range pins {
					leaf, err := dialPinned(mesh, region, pin)
					if err != nil {
						t.Fatalf("rotation %d: a joining node that pins root %d cannot connect: %v", n, i, err)
					}
					if !slices.Equal(leaf.AuthorityKeyId, issuerKeyID(t, next)) {
						return false
					}
				}
			}
			return true
		})
	}

	old := mesh.AddNode("old-pin", "proxy")
	old.Serves(ana, http.StatusOK)
	mesh.AddNodeWithKeyText(issueKey(t, mesh, "after", pins[2]), "new-pin", "proxy").Serves(ana, http.StatusOK)

	edge.Start() // this proxy was off during both rotations, and trusts only the first root
	edge.AwaitReady()
	edge.Serves(ana, http.StatusOK)
	mesh.Eventually("the restarted proxy has a certificate from the newest CA", func() bool {
		leaf, err := dialPinned(mesh, edge, pins[2])
		return err == nil && slices.Equal(leaf.AuthorityKeyId, issuerKeyID(t, next))
	})

	leader := mesh.Leader()
	leader.Stop() // after a restart, the leader must still verify against every root
	leader.Start()
	leader.AwaitReady()
	for i, pin := range pins {
		if _, err := dialPinned(mesh, leader, pin); err != nil {
			t.Errorf("after the leader's restart, a joining node that pins root %d cannot connect: %v", i, err)
		}
	}
	leader.Serves(ana, http.StatusOK)
}

func TestGossipKeyRotationKeepsAllMembersAlive(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	countAlive := func(members []string) (alive int) {
		for _, m := range members {
			if strings.HasSuffix(m, " alive") {
				alive++
			}
		}
		return alive
	}

	mesh.Eventually("every node sees all gossip members alive", func() bool {
		// Each node sees four members: itself in its region's pool, and three nodes in the pool between regions.
		return !slices.ContainsFunc(mesh.Regions(),
			func(r *nodetest.Region) bool { return countAlive(r.Members()) != 4 })
	})

	for range 2 {
		before := mesh.RotateGossipKey()
		mesh.Eventually("the gossip key is replaced", func() bool {
			for _, region := range mesh.Regions() {
				if members := region.Members(); countAlive(members) != 4 || len(members) != 4 {
					t.Fatalf("gossip members at %s during the rotation = %v, want 4, all alive", region.Name, members)
				}
			}
			ring := mesh.GossipRing()
			return ring.Phase == iapmeshv1.GossipRingPhase_GOSSIP_RING_PHASE_STEADY &&
				ring.BegunAt.AsTime().After(before)
		})
	}

	late := mesh.AddNode("late", "control", "proxy")
	mesh.Eventually("a node that joins with the new gossip key sees all members",
		func() bool { return countAlive(late.Members()) == 5 })
}

func issuerKeyID(t *testing.T, a *iapmeshv1.AuthorityStatus) []byte {
	t.Helper()
	cert, err := x509.ParseCertificate(a.Authority.Certificate)
	if err != nil {
		t.Fatal(err)
	}
	return cert.SubjectKeyId
}

// issueKey issues a provisioning key for proxies that pins the given root CA, and returns the key's text.
func issueKey(t *testing.T, mesh *nodetest.Mesh, name string, pin [32]byte) string {
	t.Helper()
	secret, err := keyring.GenerateKey(pin, nil)
	if err != nil {
		t.Fatal(err)
	}
	mesh.Issue(name, secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = nil })
	return secret.String()
}

// dialPinned connects to a node as a joining node would, trusting only the root CA with the given pin, and
// returns the node's certificate. It retries while the node is unavailable, because a handshake times out
// after ten seconds.
func dialPinned(mesh *nodetest.Mesh, r *nodetest.Region, pin [32]byte) (leaf *x509.Certificate, err error) {
	mesh.Eventually(r.Name+" answers", func() bool {
		var conn *peer.Conn
		if conn, err = (peer.Pinned{Pin: pin, AnyNode: true}).Dial(context.Background(), r.API()); err == nil {
			leaf = conn.ConnectionState().PeerCertificates[0]
			conn.Close()
		}
		return !fault.Is(err, fault.Unavailable)
	})
	return leaf, err
}
