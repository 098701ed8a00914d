package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// guardedResources maps each guard to a resource in JSON, which is also YAML, with %s for the guard's value.
var guardedResources = map[string]string{
	"console.mfa": `{"kind": "Settings", "name": "mesh", "issuer": "https://a.test", "sign_in_host": "a.test",
		"console": {"hosts": ["c.test"], "owners": ["a/b"], "mfa": %s}}`,
	"approver_mfa": `{"kind": "TemporaryGroup", "name": "root", "requesters": ["a/b"], "approvers": ["a/c"],
		"max": "1h", "approver_mfa": %s}`,
	"max_staleness": `{"kind": "Route", "name": "a", "hosts": ["a.test"], "upstreams": [{"url": "http://a"}],
		"max_staleness": %s}`,
}

func TestZeroGuardIsRefusedInEverySpelling(t *testing.T) {
	t.Parallel()
	for field, format := range guardedResources {
		format = strings.ReplaceAll(format, "\t", " ")
		ref := must.Get(resource.Parse("mesh.yaml", fmt.Appendf(nil, format, `"10m"`)))[0].Ref()
		want := ref.String() + ": " + field + ": zero would turn the check off"
		if field == "max_staleness" {
			want = ref.String() + ": max_staleness: zero would mean the default"
		}

		for _, zero := range []string{`"0s"`, `"0"`, `"0h0m"`, `"0d"`, `"-0s"`, `"+.0h"`, `"0.1ns"`, `"\u0030s"`} {
			text := fmt.Appendf(nil, format, zero)
			_, inFile := resource.Parse("mesh.yaml", text)
			_, inRequest := resource.FromRequest(ref, text, "")

			for _, err := range []error{inFile, inRequest} {
				if !fault.Is(err, fault.Invalid) || zero == `"0s"` && !strings.Contains(err.Error(), want) {
					t.Errorf("%s: %s: error = %v, want %q", field, zero, err, want)
				}
			}
		}

		if _, err := resource.Parse("mesh.yaml", fmt.Appendf(nil, format, "0")); err == nil {
			t.Errorf("%s: the number 0 was accepted", field)
		}

		// The JSON decoder ignores the case of names.
		key := `"` + field[strings.LastIndex(field, ".")+1:] + `"`
		capitals := strings.Replace(fmt.Sprintf(format, `"0s"`), key, strings.ToUpper(key), 1)
		if _, err := resource.FromRequest(ref, []byte(capitals), ""); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s in capitals: error = %v, want %q", field, err, want)
		}
	}
}

func TestStoredZeroGuardOpensAsOmitted(t *testing.T) {
	t.Parallel()
	for field, format := range guardedResources {
		format = strings.ReplaceAll(format, "\t", " ")
		text := fmt.Appendf(nil, format, `"0s"`)
		fromState := must.Get(resource.ParseStored("terraform", text))[0]
		fromStore := must.Get(resource.FromJSON(fromState.Ref(), text, ""))
		omitted := must.Get(resource.FromRequest(fromState.Ref(), fmt.Appendf(nil, format, "null"), ""))

		if fromState.Hash != omitted.Hash || fromStore.Hash != omitted.Hash {
			t.Errorf("%s: stored as %s and %s, want %s", field, fromState.JSON, fromStore.JSON, omitted.JSON)
		}
	}
}
