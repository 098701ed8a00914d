package state_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestMembershipIsActiveIfAnySessionHasRequesterGroup(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("mesh.yaml", []byte(`
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://example.okta.com", client_id: iapmesh}}
---
{kind: TemporaryGroup, name: root, requesters: [okta/eng], approvers: [okta/leads], max: 4h}
---
{kind: Route, name: app, hosts: [app.example.com], upstreams: [{url: "http://10.0.0.9"}], identity_providers: [okta],
 allow: [{authenticated: true}], assertion: {groups: all}}`))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	v, r := &state.View{Config: config}, &iapmeshv1.AccessRequest{Group: "root"}
	newer := identity.Identity{Subject: "okta/carl"}
	older := identity.Identity{Subject: "okta/carl", Groups: []string{"okta/eng"}}

	if why := v.WhyInactive(r, newer, older); why != "" {
		t.Errorf("WhyInactive with an older session that has the group = %q, want it active", why)
	}
	if why := v.WhyInactive(r); why != "" {
		t.Errorf("WhyInactive without a known session = %q, want it active", why)
	}
	if v.WhyInactive(r, newer) == "" {
		t.Error("the membership is active although no session has the requesters' group, want it inactive")
	}
}

func TestApprovedByFindsMembershipsOfEachApprover(t *testing.T) {
	t.Parallel()
	now := time.Unix(1e9, 0)
	request := func(id, user, approver string, left time.Duration) *iapmeshv1.AccessRequest {
		return &iapmeshv1.AccessRequest{Id: id, Group: "root", Requester: &iapmeshv1.AccessPerson{Subject: user},
			Approver: &iapmeshv1.AccessPerson{Subject: approver}, SelfApproved: user == approver,
			State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED, EndsAt: state.Stamp(now.Add(left))}
	}

	second := request("as the first of two", "eve", "ivy", time.Hour)
	second.FirstApproval = &iapmeshv1.AccessApproval{Approver: &iapmeshv1.AccessPerson{Subject: "finn"}}
	all := []*iapmeshv1.AccessRequest{
		request("extended by another", "carl", "ivy", 2*time.Hour), request("first", "carl", "finn", time.Hour),
		request("an extension", "dora", "finn", 2*time.Hour), request("original", "dora", "ivy", time.Hour),
		second, request("over", "gus", "finn", -time.Second), request("of another", "gus", "ivy", time.Hour),
		request("an emergency", "finn", "finn", time.Hour),
	}

	var got []string
	for _, r := range state.ApprovedBy(all, now, func(p *iapmeshv1.AccessPerson) bool { return p.Subject == "finn" }) {
		got = append(got, r.Id)
	}
	if want := []string{"extended by another", "an extension", "as the first of two"}; !slices.Equal(got, want) {
		t.Errorf("ApprovedBy = %q, want %q", got, want)
	}
}
