package node

import (
	"context"
	"crypto/ed25519"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// adminSessionKey lets the holder of a short-lived profile connect to the mesh port. That includes a session
// that has ended, so that its calls fail with the reason instead of a TLS alert.
func (a *assembly) adminSessionKey(id string) ed25519.PublicKey {
	view := a.source.Load()
	if view == nil {
		return nil
	}
	return view.AdminSessions()[id].GetPublicKey()
}

// sessionAdmin returns the administrator who has a short-lived profile. Until the session itself is revoked,
// the result identifies it even if there is an error, so that it can still sign out.
func (a *assembly) sessionAdmin(id string) (control.Administrator, error) {
	view := a.source.Load()
	s := view.AdminSessions()[id]
	if s == nil {
		return control.Administrator{}, fault.New(fault.Unauthenticated, "session %.64q has expired", id)
	}

	role, err := adminsession.Check(view, s, a.env.Now())
	if err != nil && view.Keyring.Revocations[keyring.RevokeSession][id] != nil {
		return control.Administrator{}, err
	}
	return control.Administrator{Name: s.Subject, Role: role, Email: s.Email, SessionID: s.Id}, err
}

// adminSessionServer serves AdminSessionService to nodes. Administrators cannot reach it, so no session can
// begin another one.
type adminSessionServer struct {
	iapmeshv1.UnimplementedAdminSessionServiceServer
	provision *provision.Service
}

// BeginAdminSession implements AdminSessionService.
func (s adminSessionServer) BeginAdminSession(
	ctx context.Context, req *iapmeshv1.BeginAdminSessionRequest,
) (*iapmeshv1.BeginAdminSessionResponse, error) {
	node, err := callerNode(ctx)
	if err != nil {
		return nil, err
	}
	return s.provision.BeginAdminSession(ctx, node, req)
}
