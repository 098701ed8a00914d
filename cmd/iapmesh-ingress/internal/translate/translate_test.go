package translate_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"sigs.k8s.io/yaml"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	configYAML = `
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: mesh}}
---
kind: Zone
name: shop
editors:
  groups: [service/ingress]
  hosts: ["*.shop.example.com"]
  upstreams:
  - {region: eu, to: ["*.shop.svc.cluster.local", "*.pr-*.svc.cluster.local"]}
  - {region: us, to: ["*.shop.svc.cluster.local"]}
  identity_providers: [okta]
---
{kind: Zone, name: blog, editors: {groups: [service/ingress], hosts: [blog.example.com]}}
---
{kind: Zone, name: hr, editors: {groups: [okta/hr], hosts: [hr.example.com]}}
---
{kind: Route, name: shop.k8s.manual, zone: shop, hosts: [manual.shop.example.com], path: /admin, answer: {status: 404}}
`
	ingressYAML = `
metadata:
  name: orders
  namespace: shop
  annotations:
    iapmesh.dev/route: "allow: [{groups: [okta/shop]}]"
spec:
  rules:
  - host: orders.shop.example.com
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}
`
	serviceYAML = `
metadata: {name: web, namespace: shop}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
`
	backend = "backend: {service: {name: web, port: {number: 80}}}"
)

// input returns the fixtures, with pairs of old and new text replaced in the Ingress and the Service.
func input(t testing.TB, replacements ...string) translate.Input {
	t.Helper()
	replacer := strings.NewReplacer(replacements...)

	ing, service := new(networkingv1.Ingress), new(corev1.Service)
	if err := yaml.UnmarshalStrict([]byte(replacer.Replace(ingressYAML)), ing); err != nil {
		t.Fatal(err)
	}
	if err := yaml.UnmarshalStrict([]byte(replacer.Replace(serviceYAML)), service); err != nil {
		t.Fatal(err)
	}

	return translate.Input{Region: "eu", ClusterDomain: "cluster.local", Zones: []string{"blog", "shop"},
		Config: must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(configYAML))), nil)),
		Cluster: translate.Cluster{Ingresses: []*networkingv1.Ingress{ing},
			Services: map[string]*corev1.Service{translate.Key(service): service}}}
}

func plannedRoute(t *testing.T, in translate.Input) resource.Document {
	t.Helper()
	results := translate.Plan(in)
	if len(results) != 1 || results[0].Problem != nil {
		t.Fatalf("Plan() = %+v, want one result without a problem", results)
	}
	return results[0].Change.Set[0]
}

// The route's name must stay stable, or an upgraded controller would not recognize its stored routes.
func TestPlanTranslatesIngressToRoute(t *testing.T) {
	t.Parallel()
	want := `{"kind":"Route","name":"shop.k8s.orders.9k1854stkg6obeicdqj5i29","hosts":["orders.shop.example.com"],` +
		`"title":"orders","upstreams":[{"url":"http://web.shop.svc.cluster.local.:80","region":"eu"}],` +
		`"identity_providers":["okta"],"allow":[{"groups":["okta/shop"]}],"zone":"shop"}`

	doc := plannedRoute(t, input(t))
	if diff := cmp.Diff(want, string(doc.JSON)); diff != "" {
		t.Errorf("route differs (-want +got):\n%s", diff)
	}
	if !zonecheck.IsIngressRoute(doc.Spec.(*resource.Route)) {
		t.Error("IsIngressRoute = false, want the leader to recognize the route")
	}
}

func TestPlanAcceptsSupportedIngressFeatures(t *testing.T) {
	t.Parallel()
	tests := []struct{ name, old, new, want string }{
		{"named port", "number: 80", "name: http", `.local.:80"`},
		{"headless Service", "selector:", "clusterIP: None\n  selector:", `.local.:8080"`},
		{"h2c", "port: 80,", "port: 80, appProtocol: kubernetes.io/h2c,", `"h2c://web.`},
		{"TLS", "port: 80,", "port: 80, appProtocol: HTTPS,", `"https://web.`},
		{"final slash", "path: /,", "path: /api/,", `"path":"/api",`},
		{"plain path", "/, pathType: Prefix", "/v1.0, pathType: ImplementationSpecific", `"path":"/v1.0",`},
		{"preview namespace", "namespace: shop", "namespace: pr-12", "web.pr-12.svc"},
		{"own ACME responder", "path: /,", "path: /.well-known/acme-challenge/,", `"path":"/.well-known/acme-challenge",`},
		{"no annotation", "iapmesh.dev/route", "example.com/note", `["okta"],"zone"`},
		{"other fields", `"allow:`, `"title: Orders\nallow:`, `"title":"Orders"`},
		{"long name", "name: orders", "name: " + strings.Repeat("a.", 126) + "a", `"name":"shop.k8s.a.a.`},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			if got := plannedRoute(t, input(t, test.old, test.new)).JSON; !strings.Contains(string(got), test.want) {
				t.Errorf("route = %s, want it to contain %s", got, test.want)
			}
		})
	}
}

func TestInvalidIngressCreatesNoRoutes(t *testing.T) {
	t.Parallel()
	var manyPaths strings.Builder
	for i := range 1000 {
		fmt.Fprintf(&manyPaths, "\n      - {path: /%d, %s}", i, backend)
	}

	// The keys are parts of the expected messages.
	tests := map[string][]string{
		"pathType Exact":             {"Prefix", "Exact"},
		"regular expressions":        {"path: /,", `path: "/api(/|$)(.*)",`},
		"plain segments":             {"path: /,", "path: /a/../b,"},
		"listed twice":               {"paths:", "paths:\n      - {" + backend + "}"},
		"exceed 256 KiB":             {"paths:", "paths:" + manyPaths.String()},
		"defaultBackend":             {"rules:", "defaultBackend: {}\n  rules:"},
		"resource backends":          {backend, "backend: {resource: {kind: Bucket, name: files}}"},
		"host is required":           {"orders.shop.example.com", `""`},
		"paths is required":          {"rules:", "rules:\n  - host: a.shop.example.com"},
		"wildcard host":              {"orders.shop.example.com", `"*.shop.example.com"`},
		"hr.example.com is in no":    {"orders.shop", "hr"},
		"Zone/blog and Zone/shop":    {"rules:", "rules:\n  - {host: blog.example.com, http: {paths: [{" + backend + "}]}}"},
		"to Route/shop.k8s.manual":   {"orders.shop", "manual.shop"},
		"permitted in eu":            {"namespace: shop", "namespace: hr"},
		"Service web does not exist": {"web, namespace: shop", "web, namespace: hr"},
		"controller's region, eu":    {"orders.shop", "blog"},
		"ExternalName":               {"selector:", "type: ExternalName\n  selector:"},
		"no selector":                {"{app: web}", "{}"},
		"no TCP port 80":             {"port: 80,", "port: 80, protocol: UDP,"},
		"no TCP port admin":          {"number: 80", "name: admin"},
		"numeric targetPort":         {"8080}]", "http}]\n  clusterIP: None"},
		"iapmesh.dev/routes":         {"dev/route", "dev/routes"},
		"IAPmesh.dev/route":          {"iapmesh.dev", "IAPmesh.dev"},
		"meant to restrict access":   {"iapmesh.dev/route", "nginx.ingress.kubernetes.io/auth-url"},
		"no backend uses TLS":        {"dev/route", "dev/upstream-ca"},
		"upstreams[0].ca":            {"dev/route", "dev/upstream-ca", "port: 80,", "port: 80, appProtocol: https,"},
		"iapmesh.dev/route:1:1":      {"allow:", "alow:"},
		"one YAML document":          {"allow:", `api: true\n---\nallow:`},
		"only owners":                {"allow:", `request_headers: {X-Role: admin}\nallow:`},
		"editors.public":             {"groups: [okta/shop]", "anyone: true"},
		"not-an-address":             {"[okta/shop]", "[okta/shop], ips: [not-an-address]"},
		"cannot set answer, hosts, kind, name, path, redirect, upstreams, zone": {"allow:",
			`kind: Route\nname: a\nzone: hr\nhosts: [a]\npath: /\nupstreams: [{url: a}]\nredirect: a\nanswer: {text: a}\nallow:`},
	}
	for want, replacements := range tests {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			result := translate.Plan(input(t, replacements...))[0]
			if got := translate.Describe(result.Problem); result.Change != nil || !strings.Contains(got, want) {
				t.Errorf("problem = %q, has a change = %t; want a problem with %q and no change", got, result.Change != nil, want)
			}
		})
	}
}

func TestOtherRegionsRoutesAreKept(t *testing.T) {
	t.Parallel()
	in := input(t)
	stored := plannedRoute(t, in)
	in.Config = must.Get(resource.Compile(append(in.Config.Documents(), stored), nil))

	in.Region = "us"
	if got := translate.Plan(in); len(got) != 1 || got[0].Change != nil || got[0].Problem == nil {
		t.Errorf("Plan for the same Ingress in another region = %+v, want a problem and no change", got)
	}

	in.Ingresses = nil
	if got := translate.Plan(in); len(got) > 0 {
		t.Errorf("Plan in another region without Ingresses = %+v, want no results", got)
	}

	in.Region = "eu"
	if got := translate.Plan(in); len(got) != 1 || !cmp.Equal(got[0].Change.Delete, []resource.Ref{stored.Ref()}) {
		t.Errorf("Plan in the route's own region without Ingresses = %+v, want the route deleted", got)
	}
}

func TestCopiedRouteNameInAnotherZoneDoesNotBlockIngress(t *testing.T) {
	t.Parallel()
	in := input(t)
	copied := *plannedRoute(t, in).Spec.(*resource.Route)
	copied.Name, copied.Zone, copied.Hosts = "hr"+copied.Name[len("shop"):], "hr", []string{"hr.example.com"}
	docs := append(in.Config.Documents(), must.Get(resource.NewDocument(&copied, "routes.yaml")))
	in.Config = must.Get(resource.Compile(docs, nil))

	got := translate.Plan(in)
	if len(got) != 2 || got[0].Problem != nil || len(got[0].Change.Delete) > 0 {
		t.Fatalf("Plan() = %+v, want two results, the first without a problem or deletion", got)
	}
	if got[1].Change != nil || !cmp.Equal(got[1].OpenRoutes(), []string{copied.Name}) {
		t.Errorf("result for the copied route = %+v, want it reported but not changed", got[1])
	}
}

func FuzzAnnotationCannotMoveRoute(f *testing.F) {
	for _, seed := range []string{"", "api: true", "hosts: [hr.example.com]", "<<: {zone: hr}", "- a", "null"} {
		f.Add(seed)
	}
	in := input(f)

	f.Fuzz(func(t *testing.T, annotation string) {
		in.Ingresses[0].Annotations["iapmesh.dev/route"] = annotation
		result := translate.Plan(in)[0]
		if (result.Problem == nil) == (result.Change == nil) {
			t.Fatalf("result = %+v, want either a route or a problem", result)
		}
		if result.Problem != nil {
			return
		}

		r := result.Change.Set[0].Spec.(*resource.Route)
		if r.Zone != "shop" || fmt.Sprint(r.Hosts) != "[orders.shop.example.com]" || r.AnswersItself() {
			t.Errorf("route = %s, want it to stay in zone shop, on its own host and without a static answer",
				result.Change.Set[0].JSON)
		}
	})
}
