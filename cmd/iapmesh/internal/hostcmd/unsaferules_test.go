package hostcmd

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestSnapshotCheckListsRoutesThatCloseToAdministrativeService(t *testing.T) {
	t.Parallel()
	const mesh = `{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com,
  console: {hosts: [console.example.com], command_line: true, viewers: [service/ci]}}
--- {kind: Service, name: plan, groups: [ci], tokens: [{issuer: 'https://ci.example.com', claims: {sub: plan}}]}
--- {kind: Service, name: backup}
--- {kind: Route, name: wiki, hosts: [wiki.example.com], answer: {status: 200}, allow: [{authenticated: true}]}
--- {kind: Route, name: api, hosts: [api.example.com], answer: {status: 200}, allow: [{services: [plan]}]}
--- {kind: Route, name: fixed, hosts: [fixed.example.com], answer: {status: 200}, allow: [{authenticated: true}, {services: [plan]}]}
--- {kind: Route, name: team, hosts: [team.example.com], answer: {status: 200}, allow: [{authenticated: true}, {groups: [service/ci]}]}
--- {kind: Route, name: shop, hosts: [shop.example.com], answer: {status: 200}, allow: [{anyone: true}]}`
	config := must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(mesh))), nil))

	got := unnamedServiceWarnings(config)
	if len(got) != 1 || !strings.HasPrefix(got[0], "Service/plan ") || !strings.Contains(got[0], " on Route/wiki. ") {
		t.Errorf("warnings = %q, want one about Service/plan and Route/wiki", got)
	}
}

func TestSnapshotCheckListsBlocksThatWiden(t *testing.T) {
	t.Parallel()
	entries := []store.Entry{state.PutMesh(keyring.Mesh{ID: "m-1"})}
	for account, addresses := range map[string][]keyring.BlockedAddress{
		"corp/ana": {{Email: "ana@example.com", Spared: []string{"corp/twin"}}},
		"corp/bob": {{Email: "bob@example.com", AllProviders: true}},
		"corp/eve": nil,
	} {
		entries = append(entries, state.PutRevocation(&keyring.Revocation{Kind: keyring.RevokeSubject,
			Value: account, Block: true, Addresses: keyring.BlockedAddresses("").With(account, addresses...)}))
	}

	got := widenedBlockWarnings(must.Get(state.Build(entries, revision.Revision{})).Keyring)

	const want = "corp/ana to the address ana@example.com at all identity providers, except for corp/twin"
	if len(got) != 1 || !strings.Contains(got[0], want) {
		t.Errorf("warnings = %q, want one with %q", got, want)
	}
}

func TestSnapshotCheckListsUpstreamsWithoutProxyAndRenamedUsers(t *testing.T) {
	t.Parallel()
	const mesh = `
--- {kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
--- {kind: IdentityProvider, name: corp, oidc: {issuer: 'https://corp.example.com', client_id: a}}
--- {kind: IdentityProvider, name: partner, oidc: {issuer: 'https://partner.example.com', client_id: a}}
--- {kind: Route, name: wiki, hosts: [wiki.example.com], identity_providers: [corp],
  assertion: {claim_headers: {X-User: user}},
  upstreams: [{url: 'http://10.0.0.1', region: eu}, {url: 'http://10.0.0.2', region: us}]}
--- {kind: Route, name: shop, hosts: [shop.example.com], identity_providers: [corp, partner],
  assertion: {claim_headers: {X-User: user}}, upstreams: [{url: 'http://10.0.0.3'}]}`
	config := must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(mesh))), nil))
	proxy := []keyring.Role{keyring.RoleProxy}
	nodes := map[string]*keyring.Node{
		"a": {ID: "a", Region: "eu", Roles: proxy, State: keyring.NodeActive},
		"b": {ID: "b", Region: "us", Roles: proxy, State: keyring.NodeLeft},
	}
	view := &state.View{Config: config, Keyring: &keyring.Snapshot{Contents: keyring.Contents{Nodes: nodes}}}

	rules := upstreamsWithoutProxy(view)
	if len(rules) != 1 || !strings.HasPrefix(rules[0].Problem, "upstreams[1]: region us has no proxy") ||
		!strings.Contains(rules[0].Edit, "remove region") {
		t.Errorf("rules = %+v, want only the upstream in us, with the edit to remove region", rules)
	}

	if got := userHeaderWarnings(config); len(got) != 1 || !strings.HasPrefix(got[0], "Route/shop ") {
		t.Errorf("warnings = %q, want one about Route/shop", got)
	}
}

func TestSnapshotCheckWarnsOfChangedMeaningsOnlyBeforeUpgrade(t *testing.T) {
	t.Parallel()
	const mesh = `
--- {kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
--- {kind: IdentityProvider, name: hub, preset: github, oidc: {client_id: a, client_secret: {secret: hub}}}
--- {kind: Route, name: office, hosts: [office.example.com], answer: {status: 200}, max_staleness: 1h,
  allow: [{anyone: true, ips: [198.51.100.0/24]}]}
--- {kind: Route, name: code, hosts: [code.example.com], answer: {status: 200}, identity_providers: [hub],
  allow: [{groups: [hub/acme, hub/acme/platform]}]}`
	config := must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(mesh))), nil))
	affected := func(release string) (names []string) {
		nodes := map[string]*keyring.Node{
			"a": {ID: "a", State: keyring.NodeActive, Features: feature.All().Of(release)},
			"b": {ID: "b", State: keyring.NodeLeft},
		}
		view := &state.View{Config: config, Keyring: &keyring.Snapshot{Contents: keyring.Contents{Nodes: nodes}}}
		for _, warning := range upgradeWarnings(view) {
			_, list, _ := strings.Cut(warning, "This affects ")
			names = append(names, list)
		}
		return names
	}

	if got, want := affected("0.8"), []string{"Route/code", "Route/office", "hub/acme/platform"}; !slices.Equal(got, want) {
		t.Errorf("before the upgrade, the warnings name %q, want %q", got, want)
	}
	if got := affected("0.9"); len(got) > 0 {
		t.Errorf("after the upgrade, the warnings name %q, want none", got)
	}
}
