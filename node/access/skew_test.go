package access_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// openBillingToEngineers returns the dry run of that change, without decoding the stored resources.
func openBillingToEngineers(stored []*iapmeshv1.Resource) *iapmeshv1.ApplyResponse {
	out, hashes := new(iapmeshv1.ApplyResponse), map[resource.Ref][32]byte{}
	for _, r := range stored {
		ref, spec := resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec
		if r.Name == "billing" {
			spec = bytes.Replace(spec, []byte(`"okta/finance"`), []byte(`"okta/finance","okta/eng"`), 1)
			out.Changes = append(out.Changes,
				&iapmeshv1.ResourceChange{Kind: r.Kind, Name: r.Name, Action: "update", Before: r.Spec, After: spec})
		}
		hashes[ref] = resource.HashOf(ref, spec)
	}

	out.ManifestDigest = new(resource.Digest(hashes))[:]
	return out
}

func TestClientToleratesResourcesFromNewerRelease(t *testing.T) {
	t.Parallel()
	const (
		// The expected prefix of Route.Who for billing, depending on how much can still be proven.
		proven, unproven, hidden = "in group okta/finance", "not proven: in group okta/finance", "not evaluated"

		other    = `"hosts":["new.example.com"],`
		upstream = `"upstreams":[{"url":"http://10.0.0.9"}],`
		forbid   = `"cedar":"@id(\"n\") forbid (principal, action, resource)`
	)

	for name, tc := range map[string]struct{ kind, fields, want string }{
		"field":         {"Route", other + upstream + `"planet":1`, proven},
		"nested field":  {"Route", other + upstream + `"allow":[{"anyone":true,"planet":1}]`, proven},
		"enum value":    {"Route", other + upstream + `"cross_origin":"ask"`, proven},
		"value format":  {"Route", `"timeout":"never",` + other + upstream + `"api":{"v":2}`, proven},
		"URL scheme":    {"Route", other + `"upstreams":[{"url":"rdp://10.0.0.9:3389"}]`, proven},
		"same host":     {"Route", `"hosts":["billing.example.com"],"path":"/x",` + upstream + `"planet":1`, hidden},
		"wildcard":      {"Route", `"hosts":["*.example.com"],` + upstream + `"planet":1`, hidden},
		"no hosts":      {"Route", upstream + `"networks":["10.0.0.0/8"]`, unproven},
		"cannot link":   {"Route", other + upstream + `"identity_providers":["built-in"]`, hidden},
		"zone":          {"Zone", `"planet":1`, unproven},
		"provider":      {"IdentityProvider", `"preset":"planet"`, unproven},
		"policy":        {"Policy", forbid + `;","planet":1`, unproven},
		"Cedar context": {"Policy", forbid + ` when { context.planet == 1 };"`, unproven},
		"kind":          {"Quota", `"planet":1`, unproven},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := leaderWithStaff(t, routes)
			l.log.records = []audit.Record{l.allowed()}
			l.resources.Resources = append(l.resources.Resources, &iapmeshv1.Resource{Kind: tc.kind, Name: "new",
				Spec: fmt.Appendf(nil, `{"kind":%q,"name":"new",%s}`, tc.kind, tc.fields)})
			mesh, isProven := l.client(), tc.want == proven

			all := must.Get(mesh.Routes(t.Context()))
			if r := all[0]; !strings.HasPrefix(r.Who, tc.want) || (len(r.NotEvaluated) == 0) != isProven ||
				!slices.Equal(r.Addresses, []string{"billing.example.com"}) {
				t.Errorf("billing is listed as %+v, want its address and a summary that starts with %q", r, tc.want)
			}
			if tc.kind == "Route" && (all[3].Who != hidden || len(all[3].NotEvaluated) == 0) {
				t.Errorf("the new route is listed as %+v, want it marked as not evaluated", all[3])
			}

			p := must.Get(mesh.Preview(t.Context(), openBillingToEngineers(l.resources.Resources), 10))
			if (len(p.Gains) > 0) != isProven || (len(p.NotProven) == 0) != isProven ||
				(len(p.Unclear) > 0) != (tc.want == unproven) || !strings.Contains(fmt.Sprint(p.Notes), tc.kind+"/new") {
				t.Errorf("preview = %+v, want proven gains = %v and a note that names the unknown resource", p, isProven)
			}

			e := must.Get(mesh.Explain(t.Context(), requestID))
			if (e.Today.Result == access.Unknown) == isProven || strings.Contains(e.Again.Text, tc.kind+"/new") == isProven {
				t.Errorf("explanation: replayed decision %+v, current decision %+v; want both evaluated = %v",
					e.Again, e.Today, isProven)
			}
		})
	}
}
