package console

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestAProviderIsGreenOnlyIfSomebodyLooks(t *testing.T) {
	t.Parallel()
	v := visitOfOneNode()
	v.view.Config.Settings = &resource.Settings{}
	v.view.Config.Routes = []*resource.Route{{IdentityProviders: []string{"used"}}}
	oidc := &resource.IdentityProvider{Name: "used"}
	for name, tc := range map[string]struct {
		provider *resource.IdentityProvider
		problems []problem
		noLeader bool
		want     string
	}{
		"it is asked":      {provider: oidc, want: good},
		"no route has it":  {provider: &resource.IdentityProvider{Name: "unused"}, want: off},
		"GitHub":           {provider: &resource.IdentityProvider{Name: "used", Preset: resource.GitHub}, want: off},
		"SAML from a file": {provider: &resource.IdentityProvider{Name: "used", SAML: resource.SAML{Metadata: "<x/>"}}, want: off},
		"no leader":        {provider: oidc, noLeader: true, want: off},
		"a warning":        {provider: oidc, problems: []problem{{Title: "no groups"}}, want: warning},
		"an urgent one":    {provider: oidc, problems: []problem{{}, {Urgent: true}}, want: bad},
	} {
		v.noLeader = tc.noLeader
		if got := v.providerHealth(tc.provider, tc.problems); got.State != tc.want {
			t.Errorf("%s: %+v, want %s", name, got, tc.want)
		}
	}
}

// A page that no link leads to is of no use, and a link to no page is worse.
func TestTheNavigationHasEveryList(t *testing.T) {
	t.Parallel()
	linked := map[string]bool{"/access/user": true, "/access/change": true, "/sessions/block": true} // by forms
	for _, s := range sections() {
		for _, page := range s.pages {
			linked[page.Link] = true
		}
	}
	for _, a := range addresses() {
		path := strings.TrimSuffix(a.path, "{$}")
		if !linked[path] && !strings.Contains(path, "{") {
			t.Errorf("the navigation lacks %s", path)
		}
		delete(linked, path)
	}
	if len(linked) > 0 {
		t.Errorf("these are no pages: %v", linked)
	}
}
