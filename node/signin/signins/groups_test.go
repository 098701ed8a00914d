package signins_test

import (
	"crypto/rand"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Without the group format, explain cannot reproduce a denial caused by a misnamed group that was added
// after the sign-in.
func TestGroupsAuditRecordKeepsOnlyFormatOfGroupsAmong(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		who, now := identity.Identity{Subject: ana, GroupsAmong: "digest.o.0123456789"}, state.Stamp(time.Now())
		in := &iapmeshv1.SignIn{SessionId: rand.Text(), RenewalKey: rand.Text(), SignedInAt: now, CheckedAt: now,
			Identity: signins.IdentityProto(who), Revision: state.RevisionProto(c.view.Revision)}
		if err := c.currentLeader().Keep(t.Context(), c.proxy, in); err != nil {
			t.Fatal(err)
		}

		if got := signins.IdentityIn(c.recorded[0]).GroupsAmong; got != ".o." {
			t.Errorf("recorded GroupsAmong = %q, want only the format \".o.\"", got)
		}
	})
}
