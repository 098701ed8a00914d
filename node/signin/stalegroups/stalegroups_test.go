package stalegroups_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// configuration compiles the test resources, after replacing pairs of old and new text.
func configuration(replace ...string) *resource.Configuration {
	text := `{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://idp.example.com', client_id: iapmesh}}
---
{kind: TemporaryGroup, name: root, requesters: [okta/ops], approvers: [okta/leads], max: 1h}
`
	for name, rules := range map[string]string{
		"billing": "allow: [{groups: [okta/finance]}]",
		"db":      "allow: [{groups: [" + identity.TemporaryPrefix + "root]}]",
		"shop":    "allow: [{groups: [okta/sales]}]",
		"wiki":    "allow: [{groups: [okta/eng]}], deny: [{groups: [okta/guests]}]",
	} {
		text += fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%[1]s.example.com], identity_providers: [okta], "+
			"upstreams: [{url: 'http://127.0.0.1:8080'}], %s}\n", name, rules)
	}

	text = strings.NewReplacer(replace...).Replace(text)
	return must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(text))), nil))
}

// ana returns a user with so many groups that her session lists only the groups that the policy referred
// to. She signed in before the configuration changed.
func ana() *identity.Identity {
	return &identity.Identity{Subject: "okta/ana", Groups: []string{"okta/eng"},
		GroupsAmong: configuration().Policy.GroupsAmong("okta", true, false, false)}
}

func TestStaleGroupsAreDetectedForTemporaryGroups(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		from, to             string
		atRoute, forRequests bool
	}{
		"unrelated group":  {"okta/finance", "okta/new", false, false},
		"new requesters":   {"okta/ops", "okta/new", true, true},
		"proven requester": {"okta/ops", "okta/new, okta/eng", false, false},
		"new approvers":    {"okta/leads", "okta/new", false, true},
		"proven approver":  {"okta/leads", "okta/new, okta/eng", false, false},
	} {
		view := &state.View{Config: configuration(test.from, test.to)}

		if got := stalegroups.AtHost(view, ana(), "db.example.com", time.Now()); got != test.atRoute {
			t.Errorf("%s: AtHost = %t, want %v", name, got, test.atRoute)
		}
		if got := stalegroups.ForRequests(view, ana()); got != test.forRequests {
			t.Errorf("%s: ForRequests = %t, want %v", name, got, test.forRequests)
		}
		if stalegroups.AtHost(view, ana(), "wiki.example.com", time.Now()) {
			t.Errorf("%s: AtHost = true for a route that does not use the temporary group, want false", name)
		}
	}
}

func TestDetectsStaleGroupsThatCouldBypassDenyRule(t *testing.T) {
	t.Parallel()
	const root = identity.TemporaryPrefix + "root"
	now, at := time.Now(), store.Revision{Epoch: 1, Index: 5}

	for name, test := range map[string]struct {
		requesters, denied string
		left               time.Duration
		want               bool
	}{
		"stale requesters":        {"okta/new", root, time.Hour, true},
		"proven requester":        {"okta/new, okta/eng", root, time.Hour, false},
		"known not to be one":     {"okta/ops", root, time.Hour, false},
		"expired membership":      {"okta/new", root, -time.Hour, false},
		"group only gives access": {"okta/new", "okta/guests", time.Hour, false},
	} {
		entry := state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: "r1", Group: "root", Epoch: at.Epoch,
			Requester: &iapmeshv1.AccessPerson{Subject: "okta/ana"}, EndsAt: state.Stamp(now.Add(test.left)),
			State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED})
		entry.Revision = at
		view := must.Get(state.Build([]store.Entry{entry}, at))
		view.Config = configuration("okta/ops", test.requesters, "okta/guests", test.denied)

		if got := stalegroups.HidesRestriction(view, ana(), now); got != test.want {
			t.Errorf("%s: HidesRestriction = %t, want %v", name, got, test.want)
		}
	}
}

func TestFindingsListRoutesAffectedByStaleGroups(t *testing.T) {
	t.Parallel()
	before, next := configuration(), configuration("okta/finance", "okta/new")
	withoutHashes := before.Policy.GroupsDigest("okta")

	for name, test := range map[string]struct {
		among string
		want  []string
	}{
		"session with hashes": {ana().GroupsAmong, nil},
		// The allow rule of the route "shop" becomes stale too, but that takes no access away.
		"session without hashes": {withoutHashes, []string{"wiki"}},
		"few groups":             {"", nil},
	} {
		change := stalegroups.Change{View: &state.View{Config: before}, Next: next,
			Edited: []resource.Ref{next.Match("billing.example.com", "/").Ref()},
			Users: func() ([]identity.Identity, error) {
				return []identity.Identity{{Subject: "okta/ana", GroupsAmong: test.among}}, nil
			}}

		var got []string
		for _, f := range slices.Concat(change.Findings()) {
			got = append(got, diag.Route.Names(f.Objects)...)
		}
		got = slices.DeleteFunc(got, func(route string) bool { return route == "billing" })
		slices.Sort(got)
		if !slices.Equal(got, test.want) {
			t.Errorf("%s: Findings warns about routes %q, want %q", name, got, test.want)
		}
	}
}
