package resource_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestErrorsListTheInvalidResource(t *testing.T) {
	t.Parallel()
	const route = "{kind: Route, name: wiki, hosts: [wiki.example.com], upstreams: [{url: 'http://127.0.0.1:1'}], "
	for text, want := range map[string]string{
		route + "unknown: 1}":                      "route/wiki",
		route + "path: relative}":                  "route/wiki field/path",
		route + "identity_providers: [none]}":      "route/wiki field/identity_providers",
		route + "allow: [{}]}":                     "route/wiki field/allow[0]",
		"{kind: Policy, name: p, cedar: nonsense}": "policy/p",
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(text))
		if err == nil {
			_, err = resource.Compile(docs, nil)
		}

		if got := fault.InfoOf(err); got.Code != "invalid" || !slices.Equal(got.Objects, strings.Fields(want)) {
			t.Errorf("%s: error %v has info %+v, want the code invalid and the objects %s", text, err, got, want)
		}
	}
}

func TestValidationProblemsIdentifyTheInvalidField(t *testing.T) {
	t.Parallel()
	const route = "kind: Route, name: a, hosts: [a.example.com], "
	for _, fields := range []string{
		route + "timeout: soon",
		route + "on_stale: x, trusted_origins: [x], secret_headers: {Host: X}",
		route + "upstreams: [{url: 'ssh://a:22', ca: x}]",
		route + "upstreams: [{url: 'http://a'}], allow: [{groups: [x]}], deny: [{paths: [x]}]",
		"kind: Settings, name: x, ingresses: [x], console: {mfa: 1s}, session: {max: 1ms}",
		"kind: IdentityProvider, name: admin, preset: x",
		"kind: Service, name: a, groups: [X], tokens: [{issuer: x}]",
		"kind: TemporaryGroup, name: a, requesters: [x]",
		"kind: DeviceAuthority, name: a, id: x",
		"kind: Schedule, name: a",
		"kind: Policy, name: a",
	} {
		docs, err := resource.Parse("mesh.yaml", []byte("{"+fields+"}"))
		if err == nil {
			err = docs[0].Check()
		}
		if err == nil {
			t.Errorf("%s: the document was accepted, want an error", fields)
		}

		for _, problem := range fault.List(err) {
			field, text := diag.Field.In(problem), diag.WithoutLocation(problem)
			if field == "" || !strings.HasPrefix(text, field) {
				t.Errorf("%s: problem %q names the field %q, want the field with which its text starts", fields, text, field)
			}
		}
	}
}
