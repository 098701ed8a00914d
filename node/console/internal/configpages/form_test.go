package configpages

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// Only older releases could store a private key, so this test builds its view by hand.
func TestFormsNeverShowOrOverwritePrivateKey(t *testing.T) {
	t.Parallel()
	docs := must.Get(resource.Parse(fileName, []byte(`{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: Route, name: old, hosts: [old.example.com],
 answer: {status: 200, text: "-----BEGIN PRIVATE KEY-----\nTOPSECRET\n-----END PRIVATE KEY-----"}}`)))
	download := httptest.NewRecorder()
	r := &web.Request{Env: &web.Env{}, Writer: download, Request: httptest.NewRequest(http.MethodGet, "/", nil), NoLeader: true,
		Session: &session.Session{Role: keyring.Owner},
		View:    &state.View{Keyring: &keyring.Snapshot{}, Config: must.Get(resource.Compile(docs, nil))}}
	r.SetPathValue("kind", "Route")
	r.SetPathValue("name", "old")

	downloadResource(r)
	editor := must.Get(resourceEditor(r))
	deletion := must.Get(newChangePage(proposal{}, &iapmeshv1.ApplyResponse{
		Changes: []*iapmeshv1.ResourceChange{{Kind: "Route", Name: "old", Action: "delete", Before: docs[1].JSON}}}))
	for _, shown := range []any{download.Body.String(), editor, deletion} {
		text := string(must.Get(json.Marshal(shown)))
		if strings.Contains(text, "TOPSECRET") || !strings.Contains(text, resource.PrivateKeyPlaceholder) {
			t.Errorf("the output shows the private key or lacks its placeholder: %s", text)
		}
	}

	form := editor.Data.(*changePage).Page.Form
	r.PostForm = url.Values{"yaml": {form.Fields[0].Value}}
	if _, err := form.build(); err == nil || !strings.Contains(err.Error(), "private key") {
		t.Errorf("saving a form that contains the placeholder: got error %v, want one about the private key", err)
	}
}

func TestFormsShowCredentialOnlyToOwners(t *testing.T) {
	t.Parallel()
	docs := must.Get(resource.Parse(fileName, []byte(`{kind: Route, name: logs, hosts: [logs.example.com],
 upstreams: [{url: "http://a"}], request_headers: {X-Token: s3cr3t}}`)))

	for _, role := range []keyring.AdminRole{keyring.Viewer, keyring.Operator, keyring.Owner} {
		r := &web.Request{Request: httptest.NewRequest(http.MethodGet, "/", nil),
			Session: &session.Session{Role: role}, View: &state.View{Config: must.Get(resource.Compile(docs, nil))}}
		r.SetPathValue("kind", "Route")
		r.SetPathValue("name", "logs")

		_, shown, err := resourceInPath(r)
		must.Do(t, err)
		for _, text := range []string{string(shown), string(must.Get(proposalOf(r, "", nil, docs[0].Spec)).file)} {
			if !strings.Contains(text, "X-Token") || strings.Contains(text, "s3cr3t") != (role == keyring.Owner) {
				t.Errorf("role %v: want the header's name, and its value only for owners, got %s", role, text)
			}
		}
	}
}

func TestFormShowsEachErrorAtItsField(t *testing.T) {
	t.Parallel()
	group, secret := groupField("", nil), &formField{paths: "mysql.accounts."}
	form := &configForm{Fields: []*formField{group, secret}}

	rest := form.placeErrors(errors.Join(
		fault.About(errors.New("not a group"), diag.Field.Ref("mysql.accounts.reader")),
		diag.At("Route/db", diag.InField("allow[0]", errors.New("unknown group"))),
		errors.New("another group")))

	if !strings.Contains(secret.Error, "a group") || !strings.Contains(group.Error, "unknown group") ||
		strings.Contains(group.Error, "Route/db") || rest.Error() != "another group" {
		t.Errorf("errors at the secret field = %q, at the group field = %q, at the top of the page = %q; want each error at its own field and the rest at the top",
			secret.Error, group.Error, rest)
	}
}

func TestGroupSuggestionsAreBounded(t *testing.T) {
	t.Parallel()
	var groups []string
	for i := range 4 * maxGroupSuggestions {
		groups = append(groups, fmt.Sprint("dev/", i/2))
	}

	if got := groupField("", groups).Suggestions; len(got) != maxGroupSuggestions || got[0] == got[1] {
		t.Errorf("got %d suggestions, beginning with %q; want maxGroupSuggestions without duplicates", len(got), got[:2])
	}
}

func TestFormEditHasConsoleAsSource(t *testing.T) {
	t.Parallel()
	edit := proposal{file: []byte("{kind: Zone, name: z}"), bases: map[string][]byte{}}
	if got := must.Get(edit.dryRun()).Resources[0].Source; got != "console:1" {
		t.Errorf("the source is %q, want console:1", got)
	}
}
