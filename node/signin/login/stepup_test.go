package login_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/page"
)

func (mesh *testMesh) stepUpURL(requirement string) string {
	return mesh.url("eu", "billing", "/.iapmesh/sign_in?"+url.Values{"rd": {"/x?y"}, "step_up": {requirement}}.Encode())
}

func TestStepUpPromptsOnceAndTrustsOnlySignedClaims(t *testing.T) {
	t.Parallel()
	const notFresh, noFactor, noClass = "just signed in", "completed MFA", "such as a passkey"
	type signed struct {
		ago time.Duration // the age of auth_time; 0 omits the claim
		amr []string
		acr string
	}
	mfa := []string{"pwd", "mfa"}
	for name, tc := range map[string]struct {
		requirement, prompt string
		answer              signed
		refusal             string // the error code that the authorization endpoint returns
		want                string // text on the error page; if empty, the step-up succeeds
	}{
		"a fresh factor":        {"mfa", "login", signed{ago: time.Second, amr: mfa}, "", ""},
		"an old factor":         {"mfa", "login", signed{ago: time.Hour, amr: mfa}, "", notFresh},
		"no auth_time":          {"mfa", "login", signed{amr: mfa}, "", "did not confirm when you authenticated"},
		"a time to come":        {"mfa", "login", signed{ago: -time.Hour, amr: mfa}, "", notFresh},
		"only a password":       {"mfa", "login", signed{ago: time.Second, amr: mfa[:1]}, "", noFactor},
		"no amr":                {"mfa", "login", signed{ago: time.Second}, "", noFactor},
		"a fresh password":      {"fresh", "login", signed{ago: time.Second, amr: mfa[:1]}, "", ""},
		"the class":             {"acr=phrh,acr=phr", "", signed{acr: "phr"}, "", ""},
		"another class":         {"acr=phr", "", signed{acr: "0"}, "", noClass},
		"no class":              {"acr=phr", "", signed{}, "", noClass},
		"the provider gives up": {"acr=phr", "", signed{}, "unmet_authentication_requirements", noClass},
		"or has no factor":      {"mfa", "login", signed{}, "unmet_authentication_requirements", noFactor},
		"half of it":            {"mfa,acr=phr", "login", signed{ago: time.Second, acr: "phr"}, "", noFactor},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e, u := mesh.startScriptedProvider(), mesh.user()

			// The earlier sign-in used MFA and the required ACR, which must not count toward the step-up.
			answer := signed{2 * time.Hour, mfa, "phr"}
			e.claims = func(c map[string]any) {
				c["amr"], c["acr"] = answer.amr, answer.acr
				if answer.ago != 0 {
					c["auth_time"] = mesh.now().Add(-answer.ago).Unix()
				}
			}

			before := mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
			<-e.prompts
			answer, e.refuse = tc.answer, func(string) string { return tc.refusal }

			got := u.get(mesh.stepUpURL(tc.requirement))
			if asked := len(e.prompts); asked != 1 || <-e.prompts != tc.prompt {
				t.Errorf("the provider got %d authorization requests, want exactly 1, with prompt %q", asked, tc.prompt)
			}
			if tc.want == "" {
				if after := mesh.expectSignedIn(got); after.Session == before.Session || after.URI != "/x?y" {
					t.Errorf("identity after the step-up = %+v, want a new session at /x?y", after)
				}
				return
			}

			mesh.expectPage(got, http.StatusForbidden, tc.want)
			if code := got.Header.Get(page.ResponseHeader); code != "step_up_failed" {
				t.Errorf("response code header = %q, want step_up_failed", code)
			}
			if why := mesh.failures.all(); len(why) != 1 || !strings.HasPrefix(why[0].Reason, "step-up: asked for") {
				t.Errorf("audit records of failures = %+v, want one whose reason begins with \"step-up: asked for\"", why)
			}
			if after := mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/"))); after.Session != before.Session {
				t.Error("the failed step-up replaced the earlier session, want it kept")
			}
		})
	}
}

func TestLongStepUpRequirementPreservesLongReturnURL(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	address := "/x?" + strings.Repeat("y", 1590)
	requirement := strings.Repeat("acr="+strings.Repeat("c", 200)+",", 7) + "mfa"
	at := mesh.url("eu", "billing", "/.iapmesh/sign_in?"+url.Values{"rd": {address}, "step_up": {requirement}}.Encode())
	if got := mesh.expectSignedIn(mesh.user().signIn(at, ana)); got.URI != address {
		t.Errorf("the step-up ended at %s, want the original long URI", got.URI)
	}
}

func TestStepUpRedirectsToProviderOfCurrentSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	form := u.get(mesh.url("eu", "wiki", "/.iapmesh/sign_in?step_up=mfa")) // wiki accepts two providers
	if at := "https://" + form.Request.URL.Host; at != mesh.idps["dev"].server.URL {
		t.Errorf("the step-up led to %s, want the session's provider dev; page: %s", at, body(t, form))
	}
}

func TestForwardAuthStepUpPageValidatesParameters(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	at := mesh.url("eu", "billing", "/.iapmesh/step_up?")

	shown := u.get(at + "rd=%2Fx%3Fy&step_up=acr%3DCall-555-1234&step_up=mfa")
	text := body(t, shown)
	words, _, _ := strings.Cut(text, "<a ")
	if !strings.Contains(text, "sign_in?rd=%2Fx%3Fy&amp;step_up=mfa") || strings.Contains(words, "555") {
		t.Errorf("want a step-up link on the page, and no text copied from the query; page: %s", text)
	}

	for _, query := range []string{"rd=/x", "rd=/x&step_up=other", "rd=//evil.example/&step_up=mfa",
		"rd=https://evil.example/&step_up=mfa", "rd=/public&step_up=mfa"} {
		mesh.expectPage(u.get(at+query), http.StatusBadRequest, "This link is not valid")
	}
	mesh.expectPage(u.get(mesh.stepUpURL("all")), http.StatusBadRequest, "This link is not valid")
	if len(u.hops) > 0 {
		t.Errorf("redirects = %v, want none", u.hops)
	}
}

func TestPortalListsRoutesAccessibleAfterStepUp(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.apply(strings.NewReplacer("[dev/engineering]", "[dev/engineering], mfa: 1h", "[dev/finance]",
		"[dev/nobody], mfa: 1h").Replace(mesh.yaml()))
	text := body(t, mesh.user().signIn(mesh.url("eu", "auth", "/.iapmesh/sign_in?provider=dev"), ana))
	if !strings.Contains(text, "billing.localhost") || strings.Contains(text, "wiki.localhost") {
		t.Errorf("want the portal to list billing but not wiki; page: %s", text)
	}
}
