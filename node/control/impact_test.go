package control_test

import (
	"context"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestDeletingSettingsWarnsCallerOfLockout(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.KnownUsers = func(context.Context) ([]identity.Identity, error) {
		return []identity.Identity{{Subject: "sso/1", Groups: []string{"sso/platform"}}}, nil
	}
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  console: {hosts: [console.example.com], owners: [sso/platform]}}
---
{kind: IdentityProvider, name: sso, oidc: {issuer: 'https://127.0.0.1:1', client_id: a, client_secret: {secret: sso}}}`))))

	ctx := txn.WithActor(t.Context(), audit.Actor{Subject: "sso/1", SessionID: "browser"})
	applied, err := w.Delete(ctx, "sso/1", resource.Ref{Kind: "Settings", Name: "mesh"})
	must.Do(t, err)

	if !strings.Contains(strings.Join(applied.Warnings, "\n"), "you (sso/1) lose the owner role") {
		t.Errorf("warnings = %q, want one that the caller loses the owner role", applied.Warnings)
	}
}
