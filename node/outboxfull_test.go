package node_test

import (
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestFullOutboxRefusesSignInsAndWarns(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.In("eu-west")
	ana := proxy.SignIn("ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)

	// Fill the outbox with sign-ins that the leader rejects.
	proxy.Stop()
	config := proxy.Config()
	id, err := identity.Read(t.Context(), config.SealedDirectory())
	if err != nil {
		t.Fatal(err)
	}
	box, err := outbox.Open(outbox.Config{Dir: id.Path("outbox"), Sealer: id.Sealer})
	token := strings.Repeat("x", 1_000_000)
	for i := 0; err == nil && !box.Full(); i++ {
		err = box.SignIn(t.Context(), &iapmeshv1.SignIn{SessionId: strconv.Itoa(i), RefreshToken: token})
	}
	if err != nil {
		t.Fatal(err)
	}
	proxy.Start()
	proxy.AwaitReady()

	proxy.EventuallyServes(ana)
	if resp := proxy.TrySignIn("bob@example.com"); resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("sign-in with a full outbox: status = %s, want 503", resp.Status)
	}
	if !strings.Contains(proxy.Metrics(), "iapmesh_outbox_fullness_ratio 1") {
		t.Error("the metrics do not show a full outbox")
	}
	mesh.Eventually("the status has a warning about the outbox", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_OUTBOX
		})
	})

	scenario.CopyOfSession(t, mesh, ana.Client(nil).Jar).SignOut(proxy)
	proxy.Serves(ana, http.StatusUnauthorized)
	mesh.Eventually("the leader has applied the sign-out", func() bool { return len(mesh.SignedIn()) == 0 })
}
