package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestCredentialInRequestHeadersIsRefusedOnlyWhenIntroduced(t *testing.T) {
	t.Parallel()
	const stored = "request_headers: {X-Api-Key: s3cr3t}"
	compile := func(fields string) ([]resource.Document, *resource.Configuration) {
		docs := must.Get(resource.Parse("mesh.yaml", []byte(baseMeshYAML+
			"--- {kind: Route, name: logs, hosts: [logs.example.com], "+website+fields+"}")))
		return docs, must.Get(resource.Compile(docs, nil))
	}

	for name, tc := range map[string]struct {
		before, after string
		refused       bool
	}{
		"added":              {"", stored, true},
		"changed":            {stored, "request_headers: {X-Api-Key: s3cr3t2}", true},
		"copied":             {stored, "request_headers: {X-Api-Key: s3cr3t, X-Token: s3cr3t}", true},
		"acceptance removed": {stored + ", tags: {accept: literal_secret}", stored, true},
		"accepted":           {"", stored + ", tags: {accept: literal_secret}", false},
		"unrelated edit":     {stored, stored + ", title: Logs", false},
		"no credential":      {"", "request_headers: {X-Scope-OrgID: finance}", false},
	} {
		_, before := compile(tc.before)
		docs, after := compile(tc.after)
		warnings, err := texts(after.ReviewChange(t.Context(),
			resource.Change{Docs: docs, Before: before, Changed: func(resource.Ref) bool { return true }}))

		if (err != nil) != tc.refused || err != nil && !strings.Contains(err.Error(), "secret_headers") {
			t.Errorf("%s: error = %v, want a refusal = %v", name, err, tc.refused)
		}
		if err != nil {
			warnings = append(warnings, err.Error())
		}
		if said := strings.Join(warnings, "\n"); strings.Contains(said, "s3cr3t") {
			t.Errorf("%s: the review shows the credential: %s", name, said)
		}
	}
}
