package accesspages

import (
	"io"
	"testing"

	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

func TestProviderIsHealthyOnlyIfItResponded(t *testing.T) {
	t.Parallel()
	answered := &providerAnswer{}
	for name, tc := range map[string]struct {
		answer   *providerAnswer
		problems []ui.Problem
		noLeader bool
		want     string
	}{
		"it answers":         {answer: answered, want: ui.OK},
		"it does not":        {answer: &providerAnswer{io.EOF}, noLeader: true, want: ui.Bad},
		"it cannot be asked": {want: ui.Off},
		"no leader":          {answer: answered, noLeader: true, want: ui.Off},
		"a warning":          {answer: answered, problems: []ui.Problem{{Title: "no groups"}}, want: ui.Warn},
		"an urgent one":      {problems: []ui.Problem{{}, {Urgent: true}}, want: ui.Bad},
	} {
		r := &web.Request{NoLeader: tc.noLeader}
		if got := providerHealth(r, tc.answer, tc.problems); got.State != tc.want {
			t.Errorf("%s: providerHealth = %+v, want state %s", name, got, tc.want)
		}
	}
}
