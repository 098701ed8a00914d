package control_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/control/grants"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	sessions "github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const (
	requestsYAML = `
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://example.okta.com", client_id: iapmesh}}
---
{kind: TemporaryGroup, name: fire, requesters: [okta/eng], self_approval: true, max: 1h, webhook: {secret: chat}}
`
	rootYAML = "---\n{kind: TemporaryGroup, name: root, requesters: [okta/eng], approvers: [okta/leads], max: 4h}\n"

	approve  = iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED
	refuse   = iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED
	withdraw = iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN
)

// requestFixture is a mesh with the leader's service for just-in-time access requests. A user's session
// token is the user's name.
type requestFixture struct {
	*regionFixture
	service  *grants.Service
	via      string // ID of the node that forwards the calls
	sessions map[string]*sessions.Session
	latest   map[string]identity.Identity // by subject
}

func startRequests(t *testing.T) *requestFixture {
	t.Helper()
	w := &requestFixture{regionFixture: startRegions(t), sessions: map[string]*sessions.Session{}}
	w.via = w.firstNode.id()
	for name, groups := range map[string][]string{"ana": {"okta/eng", "okta/leads"}, "bob": {"okta/leads"}, "eve": nil,
		"cem": {"okta/leads"}, "dan": {"okta/leads"}, "fay": {"okta/eng"}} {
		w.sessions[name] = &sessions.Session{Host: "auth.example.com", MintingNode: w.via,
			Identity: identity.Identity{Subject: "okta/" + name, Email: name + "@example.com", Groups: groups}}
	}
	w.service = grants.New(grants.Config{
		Writer: w.Writer, Caller: func(context.Context) (string, error) { return w.via, nil },
		Identify: func(_ *state.View, token string) (*sessions.Session, error) {
			if s := w.sessions[token]; s != nil {
				return s, nil
			}
			return nil, sessions.ErrInvalid
		},
		Latest: func(_ context.Context, subject string) (identity.Identity, error) {
			if who, known := w.latest[subject]; known {
				return who, nil
			}
			return identity.Identity{}, fault.New(fault.NotFound, "no sign-in")
		},
	})
	w.applies(requestsYAML + rootYAML)
	return w
}

func (w *requestFixture) applies(yaml string) {
	w.t.Helper()
	must.Do(w.t, errOf2(w.Apply(w.t.Context(), "admin/ana", apply(w.t, yaml))))
}

// sessionVariant creates a modified copy of a user's session, and returns its token.
func (w *requestFixture) sessionVariant(user string, change func(*sessions.Session)) string {
	s, token := *w.sessions[user], fmt.Sprint(len(w.sessions))
	change(&s)
	w.sessions[token] = &s
	return token
}

func (w *requestFixture) ask(token, group, reason string, d time.Duration) (string, error) {
	resp, err := w.service.AskForAccess(w.t.Context(),
		&iapmeshv1.AskForAccessRequest{Token: token, Group: group, Reason: reason, Duration: durationpb.New(d)})
	return resp.GetRequest().GetId(), err
}

func (w *requestFixture) asks(group string, d time.Duration) string {
	w.t.Helper()
	id, err := w.ask("ana", group, "the disk\n is full", d)
	must.Do(w.t, err)
	return id
}

func (w *requestFixture) answer(token, id string, to iapmeshv1.AccessRequestState) error {
	return errOf2(w.service.AnswerAccessRequest(w.t.Context(),
		&iapmeshv1.AnswerAccessRequestRequest{Token: token, Id: id, State: to}))
}

// wantMemberFor checks how much longer ana remains a member of a temporary group.
func (w *requestFixture) wantMemberFor(what string, want time.Duration) {
	w.t.Helper()
	var got time.Duration
	for _, r := range w.view().Memberships(&w.sessions["ana"].Identity, w.clock.now()) {
		got += state.Time(r.EndsAt).Sub(w.clock.now())
	}
	if got != want {
		w.t.Errorf("%s: ana is a member for %s, want %s", what, got, want)
	}
}

// pendingWebhooks returns the IDs of the requests that have a stored webhook message.
func (w *requestFixture) pendingWebhooks() (ids []string) {
	for _, m := range w.view().WebhookMessages() {
		ids = append(ids, m.RequestId)
	}
	return ids
}

// steps returns the audit records of a request as "action actor reason" strings.
func (w *requestFixture) steps(id string) (out []string) {
	for _, r := range w.auditLog.with(audit.KindAdmin, "user", "okta/ana") {
		if r.RequestID == id {
			out = append(out, strings.TrimSpace(r.Detail["action"]+" "+r.Actor.Subject+" "+r.Detail["reason"]))
		}
	}
	return out
}

func TestAccessRequestGrantsTemporaryMembershipOnceApproved(t *testing.T) {
	t.Parallel()
	w := startRequests(t)

	first := w.asks("root", time.Hour)
	if again := w.asks("root", time.Hour); again != first || len(w.pendingWebhooks()) != 0 {
		t.Errorf("the repeated request has ID %s, want %s; pending webhook messages = %q, want none",
			again, first, w.pendingWebhooks())
	}
	wantKind(t, "to change what the approver sees", errOf2(w.ask("ana", "root", "other", 4*time.Hour)), fault.Conflict, "already")

	w.clock.advance(10 * time.Minute)
	w.wantMemberFor("before the approval", 0)
	must.Do(t, w.answer("bob", first, approve))
	w.clock.advance(20 * time.Minute)
	must.Do(t, w.answer("bob", first, approve)) // a repeated call
	wantKind(t, "a second answer", w.answer("bob", first, refuse), fault.Conflict, "answered already")
	w.wantMemberFor("the time begins with the approval", 40*time.Minute)

	if left := w.sessionVariant("ana", func(s *sessions.Session) { s.Identity.Groups = nil }); w.view().Memberships(
		&w.sessions[left].Identity, w.clock.now()) != nil {
		t.Error("a user who left the requesters' group is still a member, want no membership")
	}

	longer, shorter := "", ""
	for id, d := range map[*string]time.Duration{&longer: 2 * time.Hour, &shorter: time.Minute} {
		*id = w.asks("root", d)
		must.Do(t, w.answer("bob", *id, approve))
	}
	w.wantMemberFor("extended", 2*time.Hour+41*time.Minute)

	admin, ctx := grants.Admin{Tracker: w.Tracker}, txn.WithCaller(t.Context(), "admin/ana")
	must.Do(t, errOf2(admin.DeleteMembership(ctx, &iapmeshv1.DeleteMembershipRequest{Id: shorter, Reason: "over"})))
	w.wantMemberFor("deleted with its extensions", 0)
	if diff := cmp.Diff([]string{"access.request okta/ana the disk is full", "access.approve okta/bob",
		"access.withdraw admin/ana over"}, w.steps(first)); diff != "" {
		t.Errorf("audit records of the request (-want +got):\n%s", diff)
	}

	must.Do(t, errOf2(admin.DeleteMembership(ctx, &iapmeshv1.DeleteMembershipRequest{Id: first, Reason: "again"})))
	if steps := w.steps(first); steps[len(steps)-1] != "access.withdraw admin/ana again" {
		t.Errorf("audit records = %q, want the last one to record the repeated deletion", steps)
	}

	for user, to := range map[string]iapmeshv1.AccessRequestState{"bob": refuse, "ana": withdraw} {
		id := w.asks("root", time.Hour)
		must.Do(t, w.answer(user, id, to))
		wantKind(t, "after "+to.String(), w.answer("bob", id, approve), fault.Conflict, "answered already")
	}

	late := w.asks("root", time.Hour)
	w.applies(strings.Replace(rootYAML, "4h", "30m", 1))
	wantKind(t, "after max was lowered", w.answer("bob", late, approve), fault.Conflict, "at most 30m")
	w.pass(12 * time.Hour)
	w.pass(13 * time.Hour)
	wantKind(t, "after a day", w.answer("bob", late, refuse), fault.Conflict, "has ended")

	w.run(w.service.Run)
	waittest.Eventually(w.t, "the requests that ended a day ago are deleted", func() bool { return len(w.view().AccessRequests()) == 1 })
}

func TestInvalidOrUnauthorizedAccessRequestsAndApprovalsAreRejected(t *testing.T) {
	t.Parallel()
	w := startRequests(t)
	for says, err := range map[string]error{
		"session is invalid":      errOf2(w.ask("forged", "root", "why", time.Hour)),
		`may not ask for "root"`:  errOf2(w.ask("bob", "root", "why", time.Hour)),
		`may not ask for "other"`: errOf2(w.ask("ana", "other", "why", time.Hour)),
		"give a reason":           errOf2(w.ask("ana", "root", " \n", time.Hour)),
		"plain text":              errOf2(w.ask("ana", "root", "a\u202eb", time.Hour)),
		"at most 500 characters":  errOf2(w.ask("ana", "root", strings.Repeat("a", 501), time.Hour)),
		"between 1s and 4h":       errOf2(w.ask("ana", "root", "why", 5*time.Hour)),
		"between 1s and 1h":       errOf2(w.ask("ana", "fire", "why", -time.Hour)),
	} {
		if err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("AskForAccess: got error %v, want one that contains %q", err, says)
		}
	}

	id := w.asks("root", time.Hour)
	wantKind(t, "the requester", w.answer("ana", id, approve), fault.Denied, "your own request")
	twin := w.sessionVariant("ana", func(s *sessions.Session) { s.Identity.Subject, s.Identity.Email = "okta/2", "ANA@example.com" })
	wantKind(t, "her other account", w.answer(twin, id, approve), fault.Denied, "your own request")
	for _, to := range []iapmeshv1.AccessRequestState{approve, refuse, withdraw} {
		wantKind(t, "no approver", w.answer("eve", id, to), fault.NotFound, "no such request")
	}

	atApp := func(s *sessions.Session) { s.Host = "app.example.com" }
	wantKind(t, "an application's token", w.answer(w.sessionVariant("bob", atApp), id, approve), fault.Denied, "sign-in host")
	wantKind(t, "the same in an emergency", errOf2(w.ask(w.sessionVariant("ana", atApp), "fire", "why", time.Hour)), fault.Denied,
		"sign-in host")

	narrow := newJoiner(t, w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.RouteSelector = "wiki" }), "narrow", "eu-west")
	narrow.body.Features = feature.All().Names()
	must.Do(t, errOf2(w.Provision.Join(t.Context(), narrow.attempt())))
	signed := w.sessionVariant("bob", func(s *sessions.Session) { s.MintingNode = narrow.id() })
	wantKind(t, "signed by a proxy with a selector", w.answer(signed, id, approve), fault.Denied, "for all routes")
	w.via = narrow.id()
	wantKind(t, "through it", w.answer("bob", id, approve), fault.Denied, "for all routes")
	wantKind(t, "to ask through it", errOf2(w.ask("ana", "fire", "why", time.Hour)), fault.Denied, "for all routes")
	w.wantMemberFor("after all that", 0)
}

func TestApprovalRequiresRecentMFA(t *testing.T) {
	t.Parallel()
	w := startRequests(t)
	id := w.asks("root", time.Hour) // the MFA requirement also applies to a request that is already open
	w.applies(strings.Replace(rootYAML, "max:", "approver_mfa: 10m, max:", 1))
	bob := func(at time.Time, methods ...string) string {
		return w.sessionVariant("bob", func(s *sessions.Session) { s.Identity.AuthTime, s.Identity.AMR = at, methods })
	}

	now := w.clock.now()
	for name, token := range map[string]string{
		"only a password": bob(now, "pwd"), "too old": bob(now.Add(-11*time.Minute), "pwd", "mfa"),
		"without a time": bob(time.Time{}, "mfa"), "in the future": bob(now.Add(time.Hour), "mfa"),
	} {
		wantKind(t, name, w.answer(token, id, approve), fault.Denied, "at most 10 minutes old")
	}
	w.wantMemberFor("without a factor", 0)

	fresh := bob(now.Add(-9*time.Minute), "pwd", "mfa")
	must.Do(t, w.answer(fresh, id, approve))
	w.wantMemberFor("with a factor", time.Hour)
	w.clock.advance(2 * time.Minute)
	must.Do(t, w.answer(fresh, id, approve)) // a repeated call

	must.Do(t, w.answer("bob", id, withdraw))
	must.Do(t, w.answer("bob", w.asks("root", time.Hour), refuse))
}

func TestAccessRequestsAreLimitedAndSelfApprovalWarns(t *testing.T) {
	t.Parallel()
	w := startRequests(t)
	for i := range 5 {
		w.applies(strings.Replace(rootYAML, "root", fmt.Sprint("g", i), 1))
		w.asks(fmt.Sprint("g", i), time.Hour)
	}
	wantKind(t, "a sixth", errOf2(w.ask("ana", "root", "why", time.Hour)), fault.Exhausted, "5 open requests")
	if warnings := grants.Warnings(w.view()); len(warnings) > 0 {
		t.Errorf("warnings before any self-approval = %v, want none", warnings)
	}

	for range 25 {
		id := w.asks("fire", time.Hour)
		w.wantMemberFor("in an emergency", time.Hour)
		if steps := w.steps(id); len(steps) != 2 || steps[1] != "access.approve okta/ana" || !slices.Contains(w.pendingWebhooks(), id) {
			t.Fatalf("audit records = %q, pending webhook messages = %q; want a request, a self-approval and a webhook message",
				steps, w.pendingWebhooks())
		}
		must.Do(t, w.answer("ana", id, withdraw))
	}

	wantKind(t, "the 31st", errOf2(w.ask("ana", "fire", "why", time.Hour)), fault.Exhausted, "30 requests")
	if warnings := grants.Warnings(w.view()); len(warnings) != 1 || !strings.Contains(warnings[0].Text, "ana@example.com") {
		t.Errorf("warnings after withdrawing = %v, want the self-approval warning about ana to remain", warnings)
	}
}

// A user could try to hide a self-approval in two ways: by disconnecting during the commit, or by signing
// out at an identity provider that then revokes the user in the mesh.
func TestUserCannotSuppressSelfApprovalAlert(t *testing.T) {
	t.Parallel()
	w := startRequests(t)
	ctx, hangUp := context.WithCancel(t.Context())
	defer hangUp()
	w.engine.setCommitHook(func(store.Txn) (bool, error) {
		hangUp()
		return true, nil
	})

	resp, err := w.service.AskForAccess(ctx,
		&iapmeshv1.AskForAccessRequest{Token: "ana", Group: "fire", Reason: "why", Duration: durationpb.New(time.Hour)})
	id := resp.GetRequest().GetId()
	if err != nil || len(w.steps(id)) != 2 || len(w.pendingWebhooks()) != 1 {
		t.Fatalf("after disconnecting during the commit: audit records = %q, pending webhook messages = %q, error = %v; want two records, one message and no error",
			w.steps(id), w.pendingWebhooks(), err)
	}

	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "okta",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "okta/ana"})))
	w.run(w.service.Run)
	waittest.Eventually(w.t, "the audit log records the end of the membership", func() bool { return len(w.steps(id)) == 3 })
	w.wantMemberFor("after the revocation", 0)
	if warnings := grants.Warnings(w.view()); len(warnings) != 1 {
		t.Errorf("warnings after the revocation = %v, want the self-approval warning to remain", warnings)
	}
}

func TestMembershipEndsAfterRevocationRestoreOrGroupDeletion(t *testing.T) {
	t.Parallel()
	revoke := func(w *requestFixture, target iapmeshv1.RevokeTarget, value string) {
		must.Do(w.t, errOf3(w.Provision.Revoke(w.t.Context(), "admin/ana", &iapmeshv1.RevokeRequest{Target: target, Value: value})))
	}

	for why, end := range map[string]func(w *requestFixture){
		"no longer trusted": func(w *requestFixture) { revoke(w, iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, w.via) },
		"user was revoked":  func(w *requestFixture) { revoke(w, iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, "okta/ana") },
		"whose key was revoked": func(w *requestFixture) {
			must.Do(w.t, errOf2(w.Provision.Leave(w.t.Context(), w.via)))
			w.wantMemberFor("after the proxy has left", time.Hour)
			_, _, _, err := w.Provision.RevokeKey(w.t.Context(), "admin/ana", &iapmeshv1.RevokeKeyRequest{
				Key: w.view().Keyring.Nodes[w.via].ProvisioningKey, Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE})
			must.Do(w.t, err)
		},
		"group was deleted": func(w *requestFixture) {
			must.Do(w.t, errOf2(w.Delete(w.t.Context(), "admin/ana", resource.Ref{Kind: "TemporaryGroup", Name: "root"})))
		},
		"was restored": func(w *requestFixture) {
			must.Do(w.t, errOf3(w.Restores.Restore(w.t.Context(), "admin/ana", w.signed(w.saved()))))
		},
		"lost changes": func(w *requestFixture) {
			at := w.view().Revision
			req := &iapmeshv1.HandInRequest{After: state.RevisionProto(at), Until: state.RevisionProto(at)}
			req.Until.Index++
			must.Do(w.t, errOf2(w.HandIn(w.t.Context(), w.firstNode.id(), req)))
			wantKind(w.t, "to settle too early", errOf2(w.SettleLostCommits(w.t.Context(), nil)), fault.Unavailable, "try again")
		},
	} {
		t.Run(why, func(t *testing.T) {
			t.Parallel()
			w := startRequests(t)
			id := w.asks("root", time.Hour)
			edge := newJoiner(t, w.issue(func(*iapmeshv1.IssueKeyRequest) {}), "edge", "eu-west")
			edge.body.Features = feature.All().Names()
			must.Do(t, errOf2(w.Provision.Join(t.Context(), edge.attempt())))
			w.via = edge.id()
			must.Do(t, errOf2(w.Provision.Confirm(t.Context(), w.via)))

			must.Do(t, w.answer("bob", id, approve))
			w.wantMemberFor("before", time.Hour)

			end(w)
			w.wantMemberFor("before the leader has deleted it", 0)

			w.run(w.service.Run)
			waittest.Eventually(w.t, "the audit log records the end of the membership", func() bool { return len(w.steps(id)) == 3 })
			if step := w.steps(id)[2]; !strings.HasPrefix(step, "access.end leader") || !strings.Contains(step, why) ||
				w.view().HasAccessRequests() {
				t.Errorf("last audit record = %q, request still stored = %t; want access.end by the leader with reason %v, and the request deleted",
					step, w.view().HasAccessRequests(), why)
			}
		})
	}
}
