package idpclient_test

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/idpclient"
)

func TestReauthenticationSendsProviderSpecificMaxAge(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ preset, oktaPipeline, want string }{
		"standard":              {want: "0"},
		"Auth0":                 {preset: "auth0", want: "0"},
		"Authelia":              {preset: "authelia", want: "1"},
		"Entra ID":              {preset: "entra", want: "900"},
		"Okta Identity Engine":  {preset: "okta", oktaPipeline: "idx", want: "0"},
		"Okta Classic Engine":   {preset: "okta", oktaPipeline: "v1", want: "1"},
		"Okta without metadata": {preset: "okta", want: "1"},
	} {
		organization := func(w http.ResponseWriter, r *http.Request) bool {
			if r.URL.Path != "/.well-known/okta-organization" {
				return false
			}
			if tc.oktaPipeline == "" {
				w.WriteHeader(http.StatusNotFound)
			}
			fmt.Fprintf(w, `{"pipeline":%q}`, tc.oktaPipeline)
			return true
		}
		_, p, _ := classProvider{preset: tc.preset, intercept: organization}.start(t)

		to, err := url.Parse(p.AuthURL(idpclient.Attempt{Prompt: idpclient.PromptReauthenticate}, "state"))
		if err != nil {
			t.Fatal(err)
		}
		if q := to.Query(); q.Get("max_age") != tc.want || q.Get("prompt") != "login" {
			t.Errorf("%s: query = %s, want prompt=login and max_age=%s", name, to.RawQuery, tc.want)
		}
	}
}
