package access_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const onRequest = settings + `---
{kind: TemporaryGroup, name: root, requesters: [okta/eng, okta/auditors], approvers: [okta/finance], max: 4h}
---
{kind: Route, name: billing, hosts: [billing.example.com], upstreams: [{url: "http://10.0.0.5"}], identity_providers: [okta],
 allow: [{groups: [temporary/root]}]}
`

// withMember returns a leader at which eve is a member of temporary/root for the next hour.
func withMember(t *testing.T) *fakeLeader {
	t.Helper()
	l := leaderWithStaff(t, onRequest)
	view, err := state.Build([]store.Entry{state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: "1", Group: "root", Epoch: 1,
		Requester: &iapmeshv1.AccessPerson{Subject: "okta/eve"}, EndsAt: state.Stamp(now.Add(time.Hour)),
		State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED})}, l.view.Revision)
	if err != nil {
		t.Fatal(err)
	}

	view.Keyring, view.Config, l.view = l.view.Keyring, l.view.Config, view
	return l
}

func TestListAccessIncludesTemporaryMemberships(t *testing.T) {
	t.Parallel()
	l := withMember(t)
	const member, no = "billing: depends billing#0 until 2026-11-24T10:00:00Z",
		"billing: nodefault deny; billing#0 would allow it in group temporary/root"

	for req, want := range map[*iapmeshv1.ListAccessRequest]string{
		{User: "okta/eve"}:                   member,
		{Route: "billing"}:                   member,
		{User: "okta/aud"}:                   no + "; they can request temporary/root!",
		{User: "okta/ana"}:                   no + "!",
		{Groups: []string{"temporary/root"}}: "billing: yes billing#0",
	} {
		if resp := l.listAccess(t, req); !slices.Equal(formatAccess(resp), []string{want}) || len(resp.Warnings) > 0 {
			t.Errorf("ListAccess(%v) = %q with warnings %q, want %q and no warnings", req, formatAccess(resp), resp.Warnings, want)
		}
	}
}

func TestExplainIncludesTemporaryMemberships(t *testing.T) {
	t.Parallel()
	const id = "0123456789abcdef0123456789abcdef"
	step := func(action, by string) audit.Record {
		return audit.Record{Kind: audit.KindAdmin, Time: now.Add(-2 * time.Hour), RequestID: id, Node: "c-" + by,
			Actor: audit.Actor{Email: by}, Detail: map[string]string{"action": action, "user": "okta/ana",
				"group": "temporary/root", "reason": "the disk is full", "until": "2026-11-24T08:30:00Z"}}
	}

	l := withMember(t)
	member := l.allowed(func(r *audit.Record) {
		r.Detail = map[string]string{"temporary_groups": "temporary/root", "access_requests": id}
	})

	for record, wantTexts := range map[*audit.Record][]string{
		&member: {"was allowed to access billing: in the group temporary/root", "Now it would be refused",
			"approved by bob@example.com until 2026-11-24T08:30:00Z", "the disk is full"},
		new(l.allowed(refused("default deny"))): {"They can request temporary/root"},
	} {
		l.log.records = []audit.Record{groupsRecord(6*time.Hour, "okta/eng"), step("access.request", "ana@example.com"),
			step("access.approve", "bob@example.com"), *record}
		e, err := l.client().Explain(t.Context(), requestID)
		all, _ := json.Marshal(e)
		if err != nil || e.Again.Result != access.Same ||
			slices.ContainsFunc(wantTexts, func(text string) bool { return !strings.Contains(string(all), text) }) {
			t.Errorf("want the same decision and the texts %q, got explanation %s, error %v", wantTexts, all, err)
		}
	}

	first, second := step("access.approve", "cem@example.com"), step("access.approve", "bob@example.com")
	delete(first.Detail, "until")
	second.Detail["first_approver"] = "cem@example.com"
	for _, approvals := range [][]audit.Record{{first, second}, {second, first}} {
		l.log.records = append(approvals, groupsRecord(6*time.Hour, "okta/eng"), member)
		e, err := l.client().Explain(t.Context(), requestID)
		if all, _ := json.Marshal(e); !strings.Contains(string(all), "by cem@example.com and bob@example.com until 2026") {
			t.Errorf("explanation with two approvers = %s (error %v), want both approvers named", all, err)
		}
	}

	if _, err := l.client().Explain(t.Context(), id); err == nil || !strings.Contains(err.Error(), "query audit --membership "+id) {
		t.Errorf("Explain with the ID of an access request: got error %v, want advice to use query audit --membership", err)
	}
}

func TestPreviewIncludesTemporaryMemberships(t *testing.T) {
	t.Parallel()
	l := withMember(t)
	after := strings.NewReplacer("[temporary/root]", "[okta/nobody]", "approvers: [okta/finance]", "approvers: [okta/eng]").Replace(onRequest)

	p, err := l.client().Preview(t.Context(), l.dryRun(t, after), 0)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff([]string{"+billing: anybody in okta/nobody: GET billing.example.com/",
		"-billing: 1 user: eve@example.com; anybody in temporary/root: GET billing.example.com/",
		"approvers of TemporaryGroup/root"}, append(effects(p)[1:], p.Unjudged...)); diff != "" {
		t.Error(diff)
	}
}

func TestTemporaryGroupAppliesOnlyToRequesters(t *testing.T) {
	t.Parallel()
	l := withMember(t)
	resp := l.listAccess(t, &iapmeshv1.ListAccessRequest{Groups: []string{"okta/finance", "temporary/root"}})
	if resp.Access[0].Answer != iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO || !slices.Equal(resp.Warnings,
		[]string{"temporary/root is inactive: the user is not in any of its requester groups (okta/eng, okta/auditors)"}) {
		t.Errorf("ListAccess = %v, want no access and a warning that temporary/root is inactive", resp)
	}

	p, err := l.client().Preview(t.Context(), l.dryRun(t, strings.Replace(onRequest, "okta/eng, ", "", 1)), 0)
	if err != nil || !slices.Equal(subjectsOf(p.Losses), []string{"okta/eve"}) {
		t.Errorf("Preview of removing eve's group from the requesters = %+v, %v; want a loss for okta/eve", p, err)
	}

	p, err = l.client().Preview(t.Context(), l.dryRun(t, strings.Replace(onRequest, "providers: [okta]",
		"providers: [okta, google]", 1)), 0)
	if err != nil || len(p.Gains) > 0 {
		t.Errorf("Preview of adding a provider that has no requesters = %+v, %v; want no gains", p, err)
	}
}

func TestSignInTextListsTemporaryGroupsSeparately(t *testing.T) {
	t.Parallel()
	got := access.SignInText(withMember(t).listAccess(t, &iapmeshv1.ListAccessRequest{User: "okta/eve"}).Users[0])
	if !strings.HasSuffix(got, ": okta/eng. Through an access request, they are currently in temporary/root.") {
		t.Errorf("SignInText = %q, want temporary/root listed separately from the provider's groups", got)
	}
}
