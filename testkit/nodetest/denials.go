package nodetest

import (
	"context"
	"crypto/ed25519"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// SignDenial signs a denial as the administrator, for a region that has no leader. The mesh must be in its
// first epoch.
func (m *Mesh) SignDenial(d keyring.Denial) []byte {
	m.t.Helper()
	credential, err := m.Profile().Credential()
	m.must("read the profile", err)
	key := credential.PrivateKey.(ed25519.PrivateKey)
	d.By, d.At = keyring.AdminID(key.Public().(ed25519.PublicKey)), m.now()
	nonce := derive.Random(16)
	raw, err := state.SignDenial(keyring.SignedDenial{Denial: d, Mesh: m.created.MeshID, Epoch: 1, Nonce: nonce},
		key)
	m.must("sign a denial", err)
	return raw
}

// Deny sends a signed denial to this node, which may have any role.
func (r *Region) Deny(denial []byte) (resp *iapmeshv1.DenyResponse, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	client := r.mesh.client()
	await(slowPoll, func() bool {
		err = client.CallAnyNode(ctx, r.API(), func(ctx context.Context, conn grpc.ClientConnInterface,
			o ...grpc.CallOption) (err error) {
			resp, err = iapmeshv1.NewRevocationServiceClient(conn).Deny(ctx, &iapmeshv1.DenyRequest{Denial: denial},
				append(o, grpc.WaitForReady(true))...)
			return err
		})
		return !fault.Is(err, fault.Unavailable)
	})
	return resp, err
}

// Revocations returns the session and user revocations known to a control node. Uncommitted revocations have
// no revision.
func (m *Mesh) Revocations() []*iapmeshv1.RevocationStatus {
	m.t.Helper()
	return call(m, "list revocations", iapmeshv1.RevocationServiceClient.ListRevocations,
		&iapmeshv1.ListRevocationsRequest{}).GetRevocations()
}

// Unblock lets a blocked user sign in again.
func (m *Mesh) Unblock(subject string) {
	m.t.Helper()
	_, err := try(m, iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{
			Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: subject,
		})
	if !fault.Is(err, fault.NotFound) { // NotFound means that the client retried after a lost response
		m.must("lift the revocation of "+subject, err)
	}
}
