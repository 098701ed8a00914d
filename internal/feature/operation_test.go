package feature_test

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/feature"
)

func TestToolAndAccountRulesRequireFeature(t *testing.T) {
	t.Parallel()
	for _, spec := range []string{`{"allow":[{},{"tools":["a"]}]}`, `{"deny":[{"tools":["a"]}]}`,
		`{"allow":[{"accounts":["a"]}]}`, `{"deny":[{"accounts":["a"]}]}`} {
		if got := feature.All().OfResource("Route", []byte(spec)); !slices.Contains(got, "tools-and-accounts") {
			t.Errorf("features of the route %s = %q, want tools-and-accounts", spec, got)
		}
	}
}

func TestCedarReadingToolOrAccountRequiresFeature(t *testing.T) {
	t.Parallel()
	for condition, want := range map[string]bool{
		`context has tool && context.tool == "search"`:         true,
		`context has "account" && context["account"] == "a"`:   true,
		"context has // why\n tool":                            true,
		`context has "\u{74}ool"`:                              true,
		`context.http.path == "//" || context has tool`:        true,
		`context.http.path == "\"" || context has tool`:        true,
		`context.http.under.contains("/account")`:              false,
		`context.http.host == "my.account.example.com"`:        false,
		`resource.hasTag("tool") // as if context has tool`:    false,
		`principal has email && ["tool"].contains("has tool")`: false,
	} {
		text := "permit(principal, action, resource) when {" + condition + "\n};"
		spec, err := json.Marshal(map[string]string{"name": "p", "cedar": text})
		if err != nil {
			t.Fatal(err)
		}
		if got := slices.Contains(feature.All().OfResource("Policy", spec), "tools-and-accounts"); got != want {
			t.Errorf("condition %s: uses the tools-and-accounts feature = %t, want %t", condition, got, want)
		}
	}
}

func TestCedarReadingACROrDevicesRequiresFeature(t *testing.T) {
	t.Parallel()
	for condition, want := range map[string][]string{
		`context.session.acr.contains("phr")`:                         {feature.StepUp},
		`context.session has acr`:                                     {feature.StepUp},
		`context.session["acr"].contains("devices")`:                  {feature.StepUp},
		`context["session"]["devices"].contains("acr")`:               {feature.Devices},
		`({s: context.session}.s)["devices"].isEmpty()`:               {feature.Devices},
		`{s: context.session}.s["devices"].isEmpty()`:                 {feature.Devices},
		`context.session.devices == context.session.acr`:              {feature.StepUp, feature.Devices},
		`context.session["\u{61}cr"].isEmpty()`:                       {feature.StepUp, feature.Devices},
		`context.http.under.contains("/devices")`:                     nil,
		`context.http.host == "my.acr.example.com"`:                   nil,
		`["devices"].contains(resource.getTag("acr"))`:                nil,
		`if ["acr"].contains(context.http.host) then true else false`: nil,
	} {
		text := "permit(principal, action, resource) when {" + condition + "};"
		spec, err := json.Marshal(map[string]string{"name": "p", "cedar": text})
		if err != nil {
			t.Fatal(err)
		}
		got := feature.All().OfResource("Policy", spec)
		for _, name := range []string{feature.StepUp, feature.Devices} {
			if slices.Contains(got, name) != slices.Contains(want, name) {
				t.Errorf("features of the condition %s = %q, want %q", condition, got, want)
			}
		}
	}
}
