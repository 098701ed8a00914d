package main

import (
	"context"
	"encoding/json"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestSchemasAreValidAndDocumented(t *testing.T) {
	t.Parallel()
	for _, kind := range resource.Kinds() {
		s := schemaOf(kind)
		if diags := withDynamic(s).ValidateImplementation(context.Background()); diags.HasError() {
			t.Errorf("%s: schema is invalid: %v", kind, diags)
		}
		for name, a := range s.Attributes {
			if _, group := a.(schema.SingleNestedAttribute); a.GetMarkdownDescription() == "" && !group {
				t.Errorf("%s: %s has no description", kind, name)
			}
		}
	}

	route := schemaOf("Route")
	for name, required := range map[string]bool{"hosts": true, "name": true, "upstreams": false, "allow": false} {
		if route.Attributes[name].IsRequired() != required {
			t.Errorf("Route.%s: required = %v, want %v", name, !required, required)
		}
	}

	allow, ok := route.Attributes["allow"].(schema.ListNestedAttribute)
	if !ok || !strings.Contains(allow.NestedObject.Attributes["groups"].GetMarkdownDescription(), "<provider>/<group>") {
		t.Errorf("Route.allow = %v, want a nested list whose groups description mentions <provider>/<group>", allow)
	}
}

// value returns the Terraform value of a resource whose attributes are given as JSON.
func value(t *testing.T, kind, text string) tftypes.Value {
	t.Helper()
	fields, err := decode([]byte(text))
	if err != nil {
		t.Fatal(err)
	}
	v, err := valueOf(schemaOf(kind).Type().TerraformType(t.Context()), fields)
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// A resource is written as JSON and parsed as YAML. The round trip must not change any string.
func TestStringsSurviveJSONToYAMLRoundTrip(t *testing.T) {
	t.Parallel()
	for _, want := range []string{
		"permit (principal, action, resource);\n// a: b # c\n", "a\tb\r\nc \\ \"d\" 'e' `f`", "{{ x }} [1] & *a !b %c @d",
		"<>&\u2028\u2029\u0085\u00a0é 日本 😀", "true", "null", "1.0", "- a\n- b", " x ", "\x01\x7f",
	} {
		text, err := json.Marshal(map[string]string{"name": "p", "cedar": want})
		if err != nil {
			t.Fatal(err)
		}

		doc, err := documentOf("Policy", value(t, "Policy", string(text)))
		if err != nil {
			t.Errorf("documentOf with Cedar text %q: %v", want, err)
			continue
		}
		if p, ok := doc.Spec.(*resource.Policy); !ok || p.Cedar != want {
			t.Errorf("Cedar text %q became %q, want it unchanged", want, p.Cedar)
		}
	}
}

const route = `{"name": "r", "hosts": ["a.test"], "upstreams": [{"url": "http://a", "weight": 2}], "timeout": "1h0m0s",
	"assertion": {"headers": ["X"]}, "allow": [{"anyone": true, "mfa": "1h0m0s"}], "tags": {"a": "b"}}`

func TestPlanShowsNoDiffForEquivalentValues(t *testing.T) {
	t.Parallel()
	written := strings.ReplaceAll(route, "1h0m0s", "60m")
	for name, tc := range map[string]struct {
		plan, state, want string // plan also serves as the configuration
	}{
		"another spelling":  {written, route, route},
		"another value":     {strings.Replace(written, "60m", "61m", 1), route, strings.Replace(route, "1h0m0s", "61m", 1)},
		"imported":          {written, strings.Replace(route, "{", `{"api": false, "deny": [], `, 1), ""},
		"more in a list":    {strings.Replace(written, `"a.test"`, `"a.test", "b.test"`, 1), route, ""},
		"less in an object": {strings.Replace(written, `, "weight": 2`, "", 1), route, ""},
		"no longer set":     {strings.Replace(written, `, "tags": {"a": "b"}`, "", 1), route, ""},
		"false is written":  {strings.Replace(written, "{", `{"api": false, `, 1), route, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// By default, expect the plan with the state's spelling of durations. An imported state keeps its
			// explicit empty values.
			if tc.want == "" {
				tc.want = strings.ReplaceAll(tc.plan, "60m", "1h0m0s")
				if name == "imported" {
					tc.want = tc.state
				}
			}

			c, plan, state := newConfigured("Route"), value(t, "Route", tc.plan), value(t, "Route", tc.state)
			plan, state = c.stateOf(plan, tftypes.Value{}), c.stateOf(state, state)
			got, _ := c.settle(plan, plan, state)
			got, _ = c.typed(got)
			if want := value(t, "Route", tc.want); !got.Equal(want) {
				t.Errorf("planned value = %v, want %v", got, want)
			}
		})
	}
}

func TestRefreshKeepsFormattingOfEquivalentPriorValue(t *testing.T) {
	t.Parallel()
	state := strings.Replace(strings.ReplaceAll(route, "1h0m0s", "60m"), "{", `{"api": false, "deny": [], `, 1)
	for name, tc := range map[string]struct{ read, want string }{
		"unchanged":         {route, state},
		"something else":    {strings.Replace(route, "http://a", "http://b", 1), strings.Replace(state, "http://a", "http://b", 1)},
		"what was empty":    {strings.Replace(route, "{", `{"api": true, `, 1), strings.Replace(state, "false", "true", 1)},
		"what was set":      {strings.Replace(route, `, "tags": {"a": "b"}`, "", 1), strings.Replace(state, `, "tags": {"a": "b"}`, "", 1)},
		"a duration, again": {strings.Replace(route, "1h0m0s", "1m0s", 1), strings.Replace(state, "60m", "1m0s", 1)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newConfigured("Route")
			now, err := c.spelling(value(t, "Route", tc.read))
			if err != nil {
				t.Fatal(err)
			}
			old, err := c.spelling(value(t, "Route", state))
			if err != nil {
				t.Fatal(err)
			}

			got, err := now.like(old)
			if err != nil {
				t.Fatal(err)
			}
			if want := value(t, "Route", tc.want); !got.Equal(want) {
				t.Errorf("refreshed value = %v, want %v", got, want)
			}
		})
	}
}

func TestValueConversionErrorNamesUnknownFieldFromNewerMesh(t *testing.T) {
	t.Parallel()
	_, err := valueOf(schemaOf("Zone").Type().TerraformType(t.Context()), map[string]any{"kind": "Zone", "shape": "x"})
	if err == nil || !strings.Contains(err.Error(), `"shape"`) {
		t.Errorf("valueOf with an unknown field: got error %v, want one that names \"shape\"", err)
	}
}

func TestToolsAttributeRequiresMCP(t *testing.T) {
	t.Parallel()
	tools := strings.Replace(route, `"anyone": true`, `"anyone": true, "tools": ["get_*"]`, 1)
	if _, err := documentOf("Route", value(t, "Route", tools)); err == nil || !strings.Contains(err.Error(), "mcp") {
		t.Errorf("tools without mcp: got error %v, want one that mentions mcp", err)
	}

	doc, err := documentOf("Route", value(t, "Route", strings.Replace(tools, "{", `{"mcp": {}, `, 1)))
	if err != nil || !strings.Contains(string(doc.JSON), `"tools":["get_*"]`) {
		t.Errorf("tools with mcp: document = %s, error %v; want the tools in the document", doc.JSON, err)
	}
}

func TestRateAttributeIsStringWithUnit(t *testing.T) {
	t.Parallel()
	with := func(rate string) tftypes.Value {
		return value(t, "Route", strings.Replace(route, "{", `{"rate": "`+rate+`", `, 1))
	}

	doc, err := documentOf("Route", with("60/m"))
	if err != nil || !strings.Contains(string(doc.JSON), `"rate":"60/m"`) {
		t.Errorf("rate 60/m: document = %s, error %v; want the rate unchanged in the document", doc.JSON, err)
	}

	if _, err := documentOf("Route", with("60")); err == nil || !strings.Contains(err.Error(), "such as 60/m") {
		t.Errorf("rate without a unit: got error %v, want the hint \"such as 60/m\"", err)
	}
}

func TestStepUpAndDeviceAttributesAreWrittenToResourceDocument(t *testing.T) {
	t.Parallel()
	for kind, tc := range map[string]struct{ text, want string }{
		"Route": {strings.Replace(route, `"anyone": true`, `"anyone": true, "acr": ["phr"], "devices": ["laptops"]`, 1),
			`"acr":["phr"],"devices":["laptops"]`},
		"Settings": {`{"name": "mesh", "issuer": "https://a.test", "sign_in_host": "a.test", "device_url": "https://d.test"}`,
			`"device_url":"https://d.test"`},
		"TemporaryGroup": {`{"name": "g", "requesters": ["a/b"], "approvers": ["a/c"], "max": "1h", "approver_mfa": "5m",
			"approvals": 2}`,
			`"approver_mfa":"5m`},
	} {
		doc, err := documentOf(kind, value(t, kind, tc.text))
		if err != nil || !strings.Contains(string(doc.JSON), tc.want) {
			t.Errorf("%s: document = %s, error %v; want it to contain %s", kind, doc.JSON, err, tc.want)
		}
	}

	_, err := documentOf("DeviceAuthority", value(t, "DeviceAuthority", `{"name": "laptops", "ca": "ca.pem"}`))
	if err == nil || !strings.Contains(err.Error(), "ca: ") {
		t.Errorf("file path as ca: got error %v, want one about the ca field", err)
	}
}

func TestZeroGuardIsRefusedInConfigurationButReadFromState(t *testing.T) {
	t.Parallel()
	const group = `{"name": "root", "requesters": ["a/b"], "approvers": ["a/c"], "max": "1h"`
	zero := value(t, "TemporaryGroup", group+`, "approver_mfa": "0s"}`)

	_, err := documentOf("TemporaryGroup", zero)
	if err == nil || !strings.Contains(err.Error(), "without MFA") {
		t.Errorf("configuration: error = %v, want a refusal", err)
	}

	want, _ := documentOf("TemporaryGroup", value(t, "TemporaryGroup", group+"}"))
	if got, err := newConfigured("TemporaryGroup").document(zero); err != nil || got.Hash != want.Hash {
		t.Errorf("state: document = %s, %v; want %s", got.JSON, err, want.JSON)
	}
}
