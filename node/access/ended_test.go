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

func TestAccessSaysThatTheProviderHasEndedASignIn(t *testing.T) {
	t.Parallel()
	l := company(t, routes)
	for _, last := range l.who {
		last.ProviderEndedAt = state.Stamp(now.Add(-time.Minute))
	}
	const ended = "At 2026-11-24T08:59:00Z, okta refused or ended their sign-in"

	resp := l.ask(t, &iapmeshv1.ListAccessRequest{User: "okta/ana"})
	user := resp.Users[0]
	if got := access.MayOpenText(user, resp.Access); got != "can access 1 of 4 routes, and 1 more if okta lets them sign in again" ||
		!strings.Contains(access.SignInText(user), ended) {
		t.Errorf("%s. %s", got, access.SignInText(user))
	}
	if got := text(resp)[:2]; !slices.Equal(got, []string{"menu: yes menu#0", "billing: depends billing#0 after a new sign-in!"}) {
		t.Errorf("%q", got)
	}

	l.log.records = []audit.Record{groups(6*time.Hour, "okta/finance"), l.allowed()}
	if e, err := l.client().Explain(t.Context(), requestID); err != nil || !strings.Contains(e.Today.Text, ended) {
		t.Errorf("%+v, %v", e, err)
	}
}
