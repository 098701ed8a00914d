package control_test

import (
	"context"
	"crypto/rand"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func (w *rpcFixture) enableAdminLogin() {
	must.Do(w.t, w.handlers["SetSecret"](w.t.Context(), &v1.SetSecretRequest{Name: "sso", Value: []byte("x")}))
	must.Do(w.t, w.handlers["Apply"](w.t.Context(), apply(w.t, `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  console: {hosts: [console.example.com], command_line: true, owners: [sso/platform]}}
---
{kind: IdentityProvider, name: sso, oidc: {issuer: 'https://127.0.0.1:1', client_id: a, client_secret: {secret: sso}}}`)))
}

func (w *rpcFixture) adminLogin(ctx context.Context, subject string) error {
	until := state.Stamp(w.Now().Add(time.Hour))
	return errOf2(w.Provision.BeginAdminSession(ctx, w.firstNode.id(), &v1.BeginAdminSessionRequest{
		Csr: must.Get(keyring.NewCSR(newKey(w.t))),
		Session: &v1.AdminSession{Subject: subject, Groups: []string{"sso/platform"}, ExpiresAt: until,
			Revision: state.RevisionProto(w.Source.Revision()), ProofDigest: []byte(rand.Text()), ProofExpiresAt: until},
	}))
}

func TestAdminSessionsAreLimitedPerSubject(t *testing.T) {
	t.Parallel()
	w := startCalls(t)
	w.enableAdminLogin()
	for range 250 {
		must.Do(t, w.adminLogin(t.Context(), "sso/ana"))
	}

	if err := w.adminLogin(t.Context(), "sso/ana"); !fault.Is(err, fault.Exhausted) {
		t.Errorf("login number 251 of one user: got error %v, want Exhausted", err)
	}
	must.Do(t, w.adminLogin(t.Context(), "sso/bob"))
}

func TestAdminBlockedMidRequestCannotLiftOwnBlock(t *testing.T) {
	t.Parallel()
	w := startCalls(t)
	errBlocked := errors.New("blocked")
	isBlocked := func() bool {
		r := w.Source.Load().Keyring.Revocations[keyring.RevokeSubject]["sso/ana"]
		return r != nil && r.Block
	}
	admins := control.Administrators{Controller: w.Controller, Caller: func(context.Context) (control.Administrator, error) {
		if isBlocked() {
			return control.Administrator{}, errBlocked
		}
		return control.Administrator{Name: "sso/ana", Role: keyring.Owner, SessionID: "s"}, nil
	}}

	lift := &v1.LiftRevocationRequest{Kind: v1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: "sso/ana"}
	info := &grpc.UnaryServerInfo{FullMethod: v1.RevocationService_LiftRevocation_FullMethodName}
	_, err := admins.Unary(t.Context(), lift, info, func(ctx context.Context, _ any) (any, error) {
		must.Do(t, w.handlers["Revoke"](t.Context(),
			&v1.RevokeRequest{Target: v1.RevokeTarget_REVOKE_TARGET_USER, Value: "sso/ana", Block: true}))
		return nil, w.handlers["LiftRevocation"](ctx, lift)
	})

	if !errors.Is(err, errBlocked) || !isBlocked() {
		t.Errorf("LiftRevocation: error %v, still blocked = %v; want errBlocked and true", err, isBlocked())
	}
}
