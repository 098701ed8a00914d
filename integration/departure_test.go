package integration_test

import (
	"context"
	"net/http"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestPendingSignInSurvivesNodeRemovalButNotRevocation(t *testing.T) {
	t.Parallel()
	const ana = "ana@example.com"
	mesh := nodetest.Start(t, "eu-west")
	edge, unused := mesh.AddNode("edge", "proxy"), mesh.AddNode("unused", "proxy")

	// rotate forces the rotation of the proxies' recipient group, which would otherwise happen an hour after a
	// removal.
	rotate := func() {
		var resp *iapmeshv1.RotateRecipientGroupResponse
		if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) (err error) {
			resp, err = iapmeshv1.NewInternalKeyServiceClient(conn).RotateRecipientGroup(ctx,
				&iapmeshv1.RotateRecipientGroupRequest{Name: keyring.GroupProxies}, opts...)
			return err
		}); err != nil {
			t.Fatal(err)
		}
		mesh.AwaitRollout(resp.Rollout)
	}

	openForm := func() (submit func() int) {
		browser := mesh.Browser()
		var page *http.Response
		var forms []dev.Form
		mesh.Eventually("the identity provider shows its password form", func() bool {
			var err error
			if page, err = browser.Get(t.Context(), edge.URL(nodetest.EchoHost, "/whoami")); err == nil {
				forms, _ = dev.Forms(page)
			}
			return len(forms) > 0
		})
		return func() int {
			arrived, err := browser.Submit(t.Context(), page, forms[0],
				map[string]string{"username": ana, "password": mesh.Password(ana)})
			if err != nil {
				t.Fatal(err)
			}
			return arrived.StatusCode
		}
	}

	first, second := openForm(), openForm()
	unused.Stop()
	unused.Remove()
	rotate()
	if got := first(); got != http.StatusOK {
		t.Errorf("status of a sign-in that began before a proxy was removed = %d, want 200", got)
	}

	mesh.RevokeNode("unused-1")
	if got := second(); got != http.StatusBadRequest {
		t.Errorf("status of a sign-in that began before the removed proxy was revoked = %d, want 400", got)
	}
}
