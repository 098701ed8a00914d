package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const checkedZones = `
{kind: Zone, name: one, editors: {groups: [service/ingress], hosts: [one.test], identity_providers: [okta]}}
---
{kind: Zone, name: two, editors: {groups: [service/ingress], hosts: [two.test], identity_providers: [okta, b2c]}}
---
{kind: Zone, name: owners-only}
`

func writeZones(t *testing.T, zones string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "zones.yaml")
	must.Do(t, os.WriteFile(file, []byte(zones), 0o600))
	return file
}

func ingressJSON(name, host, service, annotations string) string {
	return fmt.Sprintf(`{"kind": "Ingress", "metadata": {"namespace": "shop", "name": %q, "annotations": {%s}},
		"spec": {"rules": [{"host": "no-paths.test"},
		{"host": %q, "http": {"paths": [{"backend": {"resource": {}}}, {"backend": {"service": {"name": %q}}}]}}]}}`,
		name, annotations, host, service)
}

func TestCheckListsIngressesThatWouldFailClosed(t *testing.T) {
	t.Parallel()
	const ours, allowlist = `"kubernetes.io/ingress.class": "iapmesh"`, `, "haproxy.org/allow-list": "10.0.0.0/8"`
	fine := []string{
		`{"kind": "Service", "metadata": {"namespace": "shop", "name": "kong",
			"annotations": {"konghq.com/plugins": "office"}}}`,
		ingressJSON("only-provider", "one.test", "missing", ours),
		ingressJSON("chosen", "two.test", "missing", ours+`, "iapmesh.dev/route": "identity_providers: [okta]"`),
		ingressJSON("other-class", "two.test", "kong", `"kubernetes.io/ingress.class": "haproxy"`+allowlist),
	}
	affected := []string{
		ingressJSON("allowlist", "one.test", "missing", ours+allowlist),
		ingressJSON("backend", "one.test", "kong", ours),
		ingressJSON("providers", "two.test", "missing", ours),
	}
	listed := func(items []string) (names []string, status int) {
		var out, summary strings.Builder
		status = check([]string{"--zones", writeZones(t, checkedZones)},
			strings.NewReader(`{"items": [`+strings.Join(items, ",")+"]}"), &out, &summary)
		for line := range strings.Lines(out.String()) {
			name, _, _ := strings.Cut(line, ":")
			names = append(names, name)
		}
		return names, status
	}

	if names, status := listed(fine); status != 0 || len(names) > 0 {
		t.Errorf("check of correct Ingresses listed %v and exited with %d, want none and 0", names, status)
	}

	names, status := listed(append(fine, affected...))
	if diff := cmp.Diff([]string{"shop/allowlist", "shop/backend", "shop/providers"}, names); diff != "" {
		t.Errorf("listed Ingresses differ (-want +got):\n%s", diff)
	}
	if status != 1 {
		t.Errorf("exit status = %d, want 1", status)
	}
}

func TestCheckDoesNotPassIncompleteInput(t *testing.T) {
	t.Parallel()
	const list = `{"items": [{"kind": "Service"}]}`
	for name, tc := range map[string]struct{ zones, input string }{
		"kubectl failed":  {checkedZones, ""},
		"no Services":     {checkedZones, `{"items": []}`},
		"a broken object": {checkedZones, `{"items": [{"kind": "Service"}, {"kind": "Ingress", "spec": 1}]}`},
		"iapmesh failed":  {"", list},
	} {
		var out strings.Builder
		if status := check([]string{"--zones", writeZones(t, tc.zones)}, strings.NewReader(tc.input), &out,
			&out); status != 2 {
			t.Errorf("%s: exit status = %d with the output %q, want 2", name, status, out.String())
		}
	}
}
