package console

import (
	"io"
	"strings"
	"testing"
)

func TestAProviderIsGreenOnlyIfItHasAnswered(t *testing.T) {
	t.Parallel()
	answered := &providerAnswer{}
	for name, tc := range map[string]struct {
		answer   *providerAnswer
		problems []problem
		noLeader bool
		want     string
	}{
		"it answers":         {answer: answered, want: good},
		"it does not":        {answer: &providerAnswer{io.EOF}, noLeader: true, want: bad},
		"it cannot be asked": {want: off},
		"no leader":          {answer: answered, noLeader: true, want: off},
		"a warning":          {answer: answered, problems: []problem{{Title: "no groups"}}, want: warning},
		"an urgent one":      {problems: []problem{{}, {Urgent: true}}, want: bad},
	} {
		v := &visit{noLeader: tc.noLeader}
		if got := v.providerHealth(tc.answer, tc.problems); got.State != tc.want {
			t.Errorf("%s: %+v, want %s", name, got, tc.want)
		}
	}
}

// A page that no link leads to is of no use, and a link to no page is worse.
func TestTheNavigationHasEveryList(t *testing.T) {
	t.Parallel()
	linked := map[string]bool{"/access/user": true, "/access/change": true, "/sessions/block": true} // by forms
	linked["/access/new"], linked["/devices/block"] = true, true                                     // by buttons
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
