package signins_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestStoredDenyTypoCausesUrgentWarningWhileNoUserHasTheName(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.applyClaim("groups", "{groups: [okta/eng]}], deny: [{groups: [okta/contracters]}")
		warning := func() (text string) {
			time.Sleep(30 * time.Second)
			for _, w := range c.currentLeader().Warnings() {
				if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_UNSAFE_RULE && w.Code == diag.FindingDenyTypo {
					text += w.Text
				}
			}
			return text
		}

		if err := c.currentLeader().Sweep(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := warning(); got != "" {
			t.Errorf("warning before any sign-in = %q, want none", got)
		}

		c.signInWithGroups("cy", "okta/eng", "okta/contractors")
		if got := warning(); !strings.HasPrefix(got, `Route/billing: deny[0]: group "okta/contracters"`) {
			t.Errorf("warning after a sign-in with a similar group = %q, want one about the deny", got)
		}

		c.signInWithGroups("dee", "okta/contracters")
		if got := warning(); got != "" {
			t.Errorf("warning after a sign-in with the denied group = %q, want none", got)
		}
	})
}
