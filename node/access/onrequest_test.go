package access_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// billingConfig returns a configuration with a billing route that has the given rules, an optional Cedar
// policy, and two temporary groups. Users eve and aud may request the group root. Users eve, ana and the
// blocked mallory may activate the group fire without approval.
func billingConfig(rules, policy string) string {
	yaml := settings + `---
{kind: TemporaryGroup, name: root, requesters: [okta/eng, okta/auditors], approvers: [okta/finance], max: 4h}
---
{kind: TemporaryGroup, name: fire, requesters: [okta/eng, okta/finance], self_approval: true, max: 1h,
 webhook: {secret: chat}}
---
{kind: Route, name: billing, hosts: [billing.example.com], upstreams: [{url: "http://10.0.0.5"}],
 identity_providers: [okta], ` + rules + "}\n"
	if policy != "" {
		yaml += cedarPolicyPrefix + policy + "\n"
	}
	return yaml
}

func TestReviewCountsUsersWhoCanGetTemporaryAccess(t *testing.T) {
	t.Parallel()
	const (
		nobody   = "0 of 4 known users can access billing"
		twoTake  = ". 2 can activate temporary access immediately, without approval"
		anaTakes = "ana takes [temporary/fire], asks []"
		eveTakes = "eve takes [temporary/fire], asks []"
	)
	takers := []string{nobody + twoTake, anaTakes, eveTakes}
	for name, tc := range map[string]struct {
		rules, policy string
		want          []string
	}{
		"an emergency":         {rules: "allow: [{groups: [temporary/fire]}]", want: takers},
		"with a second factor": {rules: "allow: [{groups: [temporary/fire], mfa: 5m}]", want: takers},
		"for another path":     {rules: "allow: [{groups: [temporary/fire], paths: [/admin/]}]", want: takers},
		"from another network": {rules: "allow: [{groups: [temporary/fire], ips: [10.0.0.0/8]}]", want: takers},
		"both groups": {rules: "allow: [{groups: [temporary/fire, temporary/root]}]", want: []string{
			nobody + twoTake + ". 1 can request temporary access", anaTakes,
			"eve takes [temporary/fire], asks [temporary/root]", "aud takes [], asks [temporary/root]"}},
		"more than they have": {rules: "allow: [{groups: [okta/eng], methods: read}, {groups: [temporary/root]}]",
			want: []string{"1 of 4 known users can access billing. 2 can request temporary access",
				"aud takes [], asks [temporary/root]", "eve takes [], asks [temporary/root], has access"}},
		"a deny that the group does not lift": {rules: "allow: [{groups: [temporary/fire]}], deny: [{groups: [okta/eng]}]",
			want: []string{nobody + ". 1 can activate temporary access immediately, without approval", anaTakes}},
		"a group that only takes away": {rules: "allow: [{groups: [okta/eng]}], deny: [{groups: [temporary/fire]}]",
			want: []string{"1 of 4 known users can access billing"}},
		"a forbid that the group lifts": {rules: "allow: [{groups: [okta/eng]}]",
			policy: `forbid (principal, action, resource) unless { principal in Group::"temporary/fire" };`,
			want:   []string{nobody + ". 1 can activate temporary access immediately, without approval", eveTakes}},
		"two groups together": {rules: "allow: [{groups: [okta/nobody]}]",
			policy: `permit (principal in Group::"temporary/fire", action, resource) ` +
				`when { principal in Group::"temporary/root" };`,
			want: []string{nobody + ". 1 can request temporary access",
				"eve takes [], asks [temporary/fire temporary/root]"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			resp := leaderWithStaff(t, billingConfig(tc.rules, tc.policy)).listAccess(t, &iapmeshv1.ListAccessRequest{Route: "billing"})

			got := []string{access.RouteHeadline("billing", resp)}
			for _, r := range resp.OnRequest.GetRequesters() {
				line := fmt.Sprintf("%s takes %s, asks %s", strings.TrimPrefix(r.Subject, "okta/"), r.AtOnce, r.OnApproval)
				if r.HasAccess {
					line += ", has access"
				}
				got = append(got, line)
			}

			if diff := cmp.Diff(tc.want, got); diff != "" {
				t.Error(diff)
			}
		})
	}
}

func TestReviewListsTemporaryGroupsAndCountsRequestersBeyondLimit(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, billingConfig("allow: [{groups: [temporary/fire, temporary/root], mfa: 5m}]", ""))
	on := l.listAccess(t, &iapmeshv1.ListAccessRequest{Route: "billing", Limit: 1}).OnRequest
	if len(on.Requesters) != 1 || on.WithoutApproval != 2 || on.WithApproval != 1 {
		t.Errorf("OnRequest with a limit of 1 = %v, want 1 requester listed, 2 counted without approval and 1 with approval",
			on)
	}

	var got []string
	for _, g := range on.Groups {
		got = append(got, fmt.Sprint(g.Name, g.Requesters, access.ApprovalText(g), " ", g.Max.AsDuration()))
	}
	want := []string{"temporary/fire[okta/eng okta/finance]nobody: the user takes it 1h0m0s",
		"temporary/root[okta/eng okta/auditors]1 of okta/finance 4h0m0s"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}

	reason := l.listAccess(t, &iapmeshv1.ListAccessRequest{User: "okta/eve"}).Access[0].Reason
	if !strings.HasSuffix(reason, "; they can activate temporary/fire immediately, without approval; they can request temporary/root") {
		t.Errorf("reason for eve = %q, want it to say that she can activate temporary/fire and request temporary/root",
			reason)
	}
}
