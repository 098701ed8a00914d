package login_test

import (
	"log/slog"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

func TestRevokeInvalidatesRefreshTokenAtProvider(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	go func() { _ = mesh.regions["eu"].login.Run(t.Context()) }()
	mesh.expectSignedIn(mesh.user().signIn(mesh.url("eu", "billing", "/"), ana))
	in := <-mesh.leader.kept

	r := login.NewRefresher(mesh.regions["eu"].secrets, slog.New(slog.DiscardHandler), mesh.now)
	r.Patient()
	answer, err := r.Refresh(t.Context(), mesh.views.Load(), in.Identity.Subject, in.RefreshToken)
	if err != nil {
		t.Fatal(err)
	}

	if err := r.Revoke(t.Context(), mesh.views.Load(), in.Identity.Subject, answer.RefreshToken); err != nil {
		t.Fatal(err)
	}

	_, err = r.Refresh(t.Context(), mesh.views.Load(), in.Identity.Subject, answer.RefreshToken)
	if !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("Refresh with a revoked token: got error %v, want Unauthenticated", err)
	}
	if n := mesh.idps["dev"].Reuses(); n != 0 {
		t.Errorf("the provider saw %d refresh tokens used twice, want 0", n)
	}
}
