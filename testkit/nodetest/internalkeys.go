package nodetest

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RotateAuthority creates the next CA and returns its serial.
func (m *Mesh) RotateAuthority() string {
	m.t.Helper()
	newest := func() string {
		all := m.Authorities()
		return all[len(all)-1].Authority.Serial
	}

	before := newest()
	resp, err := try(m, iapmeshv1.InternalKeyServiceClient.RotateAuthority,
		&iapmeshv1.RotateAuthorityRequest{})
	serial := resp.GetAuthority().GetAuthority().GetSerial()
	if fault.Is(err, fault.Conflict) { // the client retried after a lost response
		serial = newest()
	}

	if err != nil && (serial == "" || serial == before) {
		m.t.Fatalf("rotate the CA: %v", err)
	}
	return serial
}

// Authorities returns all CAs, oldest first.
func (m *Mesh) Authorities() []*iapmeshv1.AuthorityStatus {
	m.t.Helper()
	return call(m, "list the authorities", iapmeshv1.InternalKeyServiceClient.ListAuthorities,
		&iapmeshv1.ListAuthoritiesRequest{}).GetAuthorities()
}

// BootstrapPin returns the pin of the mesh's original root CA, as contained in the bootstrap key.
func (m *Mesh) BootstrapPin() [32]byte { return m.created.Bootstrap.Pin() }

// AddNodeWithKeyText is like AddNode, but joins with the given provisioning key in text form.
func (m *Mesh) AddNodeWithKeyText(key, name string, roles ...string) *Region {
	m.t.Helper()
	r := &Region{mesh: m, Name: name, config: m.config(name, len(m.order))}
	r.config.Roles = roles
	r.joinBy(m.regions[m.order[0]])

	file := filepath.Join(m.dir, name+".key")
	m.must("write the key", os.WriteFile(file, []byte(key), 0o600))
	r.config.Join.Key = node.Credential{File: file}
	m.regions[name] = r
	m.order = append(m.order, name)
	m.services.addRegion(r)

	r.Start()
	r.AwaitReady()
	return r
}

// RotateGossipKey starts a gossip key rotation, and returns the start time of the previous rotation.
func (m *Mesh) RotateGossipKey() (before time.Time) {
	m.t.Helper()
	before = m.GossipRing().BegunAt.AsTime()
	_, err := try(m, iapmeshv1.InternalKeyServiceClient.RotateGossipKey,
		&iapmeshv1.RotateGossipKeyRequest{})
	// Ignore a Conflict if a rotation has started, because the client retried after a lost response.
	if !fault.Is(err, fault.Conflict) || !m.GossipRing().BegunAt.AsTime().After(before) {
		m.must("rotate the gossip key", err)
	}
	return before
}

// GossipRing returns the rotation state of the gossip keys.
func (m *Mesh) GossipRing() *iapmeshv1.GossipRing {
	m.t.Helper()
	return call(m, "show the gossip ring", iapmeshv1.InternalKeyServiceClient.GetGossipRing,
		&iapmeshv1.GetGossipRingRequest{}).GetRing()
}

// Members returns the gossip members that the node knows, each as "pool/name state".
func (r *Region) Members() []string {
	r.mesh.t.Helper()
	var out []string
	r.mesh.callNode("list the members", "", r.config.Listen.Mesh,
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			out = nil
			resp, err := iapmeshv1.NewClusterServiceClient(conn).ListMembers(ctx, &iapmeshv1.ListMembersRequest{},
				o...)
			for _, member := range resp.GetMembers() {
				out = append(out, fmt.Sprintf("%s/%s %s", member.Pool, member.Name, member.State))
			}
			return err
		})
	return out
}
