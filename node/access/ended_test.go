package access_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestListAccessRequiresNewSignInAfterProviderEndsSession(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, routes)
	for _, last := range l.lastSignIns {
		last.ProviderEndedAt = state.Stamp(now.Add(-time.Minute))
	}
	const ended = "At 2026-11-24T08:59:00Z, okta refused or ended their sign-in"

	resp := l.listAccess(t, &iapmeshv1.ListAccessRequest{User: "okta/ana"})
	user := resp.Users[0]
	if got := access.MayOpenText(user, resp.Access); got != "can access 1 of 4 routes, and 1 more if okta lets them sign in again" ||
		!strings.Contains(access.SignInText(user), ended) {
		t.Errorf("summary = %q and sign-in text = %q, want 1 of 4 routes, 1 more after a new sign-in, and a note that okta ended the sign-in",
			got, access.SignInText(user))
	}
	if got := formatAccess(resp)[:2]; !slices.Equal(got, []string{"menu: yes menu#0", "billing: depends billing#0 after a new sign-in!"}) {
		t.Errorf("first access rows = %q, want menu allowed and billing dependent on a new sign-in", got)
	}

	l.log.records = []audit.Record{groupsRecord(6*time.Hour, "okta/finance"), l.allowed()}
	if e, err := l.client().Explain(t.Context(), requestID); err != nil || !strings.Contains(e.Today.Text, ended) {
		t.Errorf("Explain = %+v, %v; want today's answer to say that okta ended the sign-in", e, err)
	}
}
