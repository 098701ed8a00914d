package integration_test

import (
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const initialRoute = `kind: Route, name: team.edited, hosts: [edited.localhost], identity_providers: [corp],
  upstreams: [{url: "http://$OWN"}], allow: [{authenticated: true}]`

// routeEdits replace fields of the edited route. $OWN is the address of its own application, and $SHARED the
// address of a bystander's. $HEADER and $GROUP are chosen at random.
var routeEdits = []string{
	`hosts: ["*.edited.localhost", alias.localhost]`,
	`path: /app, upstream_path: /inside, exact_paths: true, allow_paths: [semicolon, double_slash]`,
	`title: Shop, description: Orders, for: sales, contact: ops, icon: S`,
	`upstreams: [{url: "http://$SHARED"}], timeout: 1ms, body_timeout: 1s, connect_timeout: 1ms`,
	`upstreams: [{url: "http://$SHARED", region: us-east, weight: 3}], health: /broken, affinity: true, host: upstream`,
	`upstreams: [{url: "https://$OWN", server_name: shop.localhost, min_tls: "1.3", client_certificate: {secret: dev-client}}]`,
	`upstreams: [{url: "https://$OWN", verify: ca, ca: $CA}]`,
	`upstreams: [], redirect: "https://near.localhost/"`,
	`upstreams: [], answer: {status: 200, text: hello, content_type: text/html}`,
	`identity_providers: [dev, corp], api: true, rate: 1/h`,
	`allow: [{anyone: true, methods: read, paths: [/app/], ips: [127.0.0.0/8]}]`,
	`allow: [{groups: [$GROUP]}]`,
	`allow: [{groups: [corp/new], mfa: 1h, acr: [phr], hours: [office], until: "2100-01-01T00:00Z"}]`,
	`deny: [{groups: [$GROUP]}]`,
	`deny: [{groups: [$STAFF]}, {users: [corp/few]}, {emails: [many@example.com]}, {domains: [example.com]}]`,
	`deny: [{groups: [corp/not-an-object-id]}]`,
	`zone: team, sensitivity: 3, tags: {team: shop}`,
	`max_staleness: 2s, on_stale: allow, audit: {durable: after_answer, on_failure: serve}`,
	`assertion: {audience: near.localhost, groups: all}`,
	`assertion: {headers: [$HEADER]}, upstreams: [{url: "http://$OWN"}]`,
	`assertion: {headers: [$HEADER]}, upstreams: [{url: "http://$SHARED"}]`,
	`assertion: {headers: [$HEADER]}, upstreams: []`,
	`assertion: {claim_headers: {$HEADER: email}}`,
	`assertion: {claim_headers: {X-Forwarded-User: user}}`,
	`assertion: {bare_groups: true, groups: all}, identity_providers: [corp]`,
	`request_headers: {$HEADER: ""}, response_headers: {X-App: "", Cache-Control: public}`,
	`secret_headers: {$HEADER: dev-client}`,
	`cross_origin: refuse, trusted_origins: ["https://other.localhost"]`,
	`cors: {origins: ["https://other.localhost"]}, frame_origins: ["https://other.localhost"]`,
	`mcp: {at_root: true, redirect_uris: ["https://client.localhost/back"], metadata_hosts: [client.localhost]},
  allow: [{authenticated: true, tools: [search]}]`,
	`kubernetes: {proxy_token: cluster}, upstreams: [{url: "https://$OWN", region: eu-west}]`,
	`upstreams: [{url: "tcp://$SHARED"}], idle_timeout: 1m`,
	`hosts: ["*.edited.localhost"], upstreams: [{url: "ssh://$OWN", host_key: $HOSTKEY, server: web}],
  allow: [{authenticated: true, accounts: [deploy], servers: [web]}], audit: {content: true, input: true},
  ssh: {accounts: [deploy], forward: true, forward_agent: true, forward_remote: true, refuse_sftp: true,
    shell_needs_terminal: true, personal_accounts: {provider: corp, domain: example.com, system_accounts: [ci]}}`,
	`upstreams: [{url: "ssh://$OWN", host_key: $HOSTKEY}], allow: [{authenticated: true, accounts: [deploy]}],
  ssh: {accounts: [deploy], personal_accounts: {provider: corp, claim: login}}`,
	`upstreams: [{url: "postgres://$OWN", plaintext: true}], postgres: {accounts: {reader: dev-client}, databases: [orders]}`,
	`upstreams: [{url: "mysql://$OWN", plaintext: true}], mysql: {accounts: {reader: dev-client}}`,
}

// editorEdits cover the fields that routeEdits sets only together with values that a zone editor may not
// use.
var editorEdits = []string{
	`timeout: 1ms, body_timeout: 1s, connect_timeout: 1ms`,
	`upstreams: [{url: "https://$OWN", region: us-east, weight: 3, ca: $CA}], health: /broken, affinity: true`,
	`upstreams: [{url: "tcp://$OWN"}], idle_timeout: 1m`,
	`allow: [{groups: [$GROUP], mfa: 1h, acr: [phr], hours: [office], until: "2100-01-01T00:00Z"}]`,
	`assertion: {groups: all}, response_headers: {X-App: "", Cache-Control: public}`,
}

// hostileEdits would take requests away from a bystander, so only the editor tries them.
var hostileEdits = []string{`hosts: [near.localhost], path: /admin`, `hosts: [auth.localhost]`, `zone: ""`}

// uneditedFields gives the reason for each field that routeEdits does not cover.
var uneditedFields = map[string]string{
	"Item.Services": "needs a Service, and compiles to a principal of the route's own rule, like users",
	"Item.Devices":  "needs a device listener; Settings and DeviceAuthority decide whether users are asked for a device",
}

// clientHeaders are sent with every request to a bystander.
var clientHeaders = []string{"Authorization", "X-Api-Key", "X-Auth-Token", "Impersonate-User"}

const manyGroups = 260

// groupName returns an Entra ID object ID. Both users are in group 0, which the bystanders allow.
func groupName(i int) string { return fmt.Sprintf("00000000-0000-0000-0000-%012d", i) }

// routeGenerator makes random versions of the edited route.
type routeGenerator struct {
	random      *rand.Rand
	own, shared string
	ca          []byte
	asEditor    bool
}

type routeFields map[string]any

// edit returns a copy of the fields with an edit applied.
func (g routeGenerator) edit(fields routeFields, edit string) routeFields {
	if g.asEditor && !strings.Contains(edit, "region:") {
		edit = strings.ReplaceAll(edit, "{url:", "{region: eu-west, url:")
	}

	edit = strings.NewReplacer("$OWN", g.own, "$SHARED", g.shared, "$CA", fmt.Sprintf("%q", g.ca),
		"$HEADER", clientHeaders[g.random.IntN(len(clientHeaders))],
		"$GROUP", "corp/"+groupName(g.random.IntN(2*manyGroups)),
		"$STAFF", "corp/"+groupName(0),
		"$HOSTKEY", "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl",
	).Replace(edit)

	var changed routeFields
	if err := yaml.Unmarshal([]byte("{"+edit+"}"), &changed); err != nil {
		panic(err)
	}

	out := routeFields{}
	if g.asEditor {
		out["zone"] = "team"
	}
	maps.Copy(out, fields)
	maps.Copy(out, changed)
	return out
}

func (f routeFields) document() (resource.Document, error) {
	docs, err := resource.Parse("edited.yaml", must.Get(json.Marshal(f)))
	if err != nil {
		return resource.Document{}, err
	}
	return docs[0], nil
}

// versions yields the route after each edit, in random order, and sometimes yields nil to delete the route.
// Edits accumulate until their combination is invalid. For a zone editor, refused edits are skipped, except
// for editorEdits, which must succeed.
func (g routeGenerator) versions(valid func(routeFields) bool) iter.Seq[routeFields] {
	return func(yield func(routeFields) bool) {
		edits := routeEdits
		if g.asEditor {
			edits = slices.Concat(routeEdits, editorEdits, hostileEdits)
		}

		initial := g.edit(nil, initialRoute)
		current := initial
		for step, i := range g.random.Perm(len(edits)) {
			next := g.edit(current, edits[i])
			if !valid(next) {
				next = g.edit(initial, edits[i])
			}
			if g.asEditor && !slices.Contains(editorEdits, edits[i]) && !valid(next) {
				continue
			}

			current = next
			if !yield(current) {
				return
			}

			if g.random.IntN(5) == 0 || step == len(edits)-1 {
				current = initial
				if !yield(nil) {
					return
				}
			}
		}
	}
}

func TestRouteIsolationTestCoversEveryRouteField(t *testing.T) {
	t.Parallel()
	g := routeGenerator{random: rand.New(rand.NewPCG(1, 0)), own: "127.0.0.1:1", shared: "127.0.0.1:2",
		ca: must.Get(ca.Open(t.TempDir())).CertPEM()}

	set := map[string]bool{}
	for _, edit := range routeEdits {
		doc, err := g.edit(g.edit(nil, initialRoute), edit).document()
		if err != nil {
			t.Errorf("the edit %q does not produce a valid route: %v", edit, err)
			continue
		}
		noteSetFields(reflect.ValueOf(doc.Spec), set)
	}

	for _, field := range slices.Sorted(maps.Keys(set)) {
		if set[field] == (uneditedFields[field] != "") {
			t.Errorf("%s needs either a value in routeEdits or a reason in uneditedFields", field)
		}
	}
}

// noteSetFields adds every field within v to set, with the value true if the field is not zero.
func noteSetFields(v reflect.Value, set map[string]bool) {
	switch v.Kind() {
	case reflect.Pointer:
		noteSetFields(v.Elem(), set)
	case reflect.Slice, reflect.Map:
		for _, element := range v.Seq2() {
			noteSetFields(element, set)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			if field := v.Type().Field(i); field.IsExported() && field.Tag.Get("json") != "-" {
				name := v.Type().Name() + "." + field.Name
				set[name] = set[name] || !v.Field(i).IsZero()
				noteSetFields(v.Field(i), set)
			}
		}
	}
}
