package migrate_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// stored returns a resource as release 0.1 stored it. fields is a JSON fragment that begins with a comma.
func stored(kind, name, fields string) *iapmeshv1.Resource {
	return &iapmeshv1.Resource{Kind: kind, Name: name,
		Spec: fmt.Appendf(nil, `{"kind":%q,"name":%q%s}`, kind, name, fields)}
}

func route(name, fields string) *iapmeshv1.Resource {
	return stored("Route", name,
		fmt.Sprintf(`,"hosts":["%s.sample.test"],"upstreams":[{"url":"http://127.0.0.1:1"}]%s`, name, fields))
}

func cedar(text string) *iapmeshv1.Resource {
	return stored("Policy", "p", `,"cedar":`+string(must.Get(json.Marshal(`@id("p") `+text))))
}

// withResources returns a copy of the state whose configuration includes these resources, replacing any
// withResources the same kind and name.
func withResources(entries []store.Entry, resources ...*iapmeshv1.Resource) []store.Entry {
	entries = slices.Clone(entries)
	at := slices.IndexFunc(entries, func(e store.Entry) bool { return e.Key == state.PathManifest })
	var m iapmeshv1.Manifest
	if err := proto.Unmarshal(entries[at].Value, &m); err != nil {
		panic(err)
	}
	for _, r := range resources {
		hash := resource.HashOf(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec)
		m.Entries = append(slices.DeleteFunc(m.Entries,
			func(e *iapmeshv1.ManifestEntry) bool { return e.Kind == r.Kind && e.Name == r.Name }),
			&iapmeshv1.ManifestEntry{Kind: r.Kind, Name: r.Name, Hash: hash[:]})
		entries = append(entries, state.PutBlob(hash, r))
	}
	entries[at].Value = state.PutManifest(&m).Value
	return entries
}

type resources = []*iapmeshv1.Resource

func TestConvertMigratesOrRefusesRelease01Resources(t *testing.T) {
	t.Parallel()
	s := unpack(t, 1, "c2")
	entries, at := s.stored("c2")
	keys := migrate.KeysOf(s.member("c2"))
	open, closed := route("x", `,"allow":[{"anyone":true}]`), route("x", "")
	const all = `(principal, action, resource == Route::"x") `

	for name, c := range map[string]struct {
		resources resources
		allowed   bool   // whether a member of eng may GET /a on route x
		note      string // substring of a migration note
		refused   string // substring of the error
	}{
		"allow with a country": {resources: resources{route("x", `,"allow":[{"anyone":true,"countries":["FR"]}]`)},
			note: "Route/x: allow[0] is removed"},
		"allow outside of a country": {
			resources: resources{route("x", `,"allow":[{"anyone":true,"countries_not":["FR"]}]`)}},
		"deny by device alone": {note: "Route/x: deny[0]",
			resources: resources{route("x", `,"allow":[{"anyone":true}],"deny":[{"device":{"managed":true}}]`)}},
		"deny by country and this path": {resources: resources{
			route("x", `,"allow":[{"anyone":true}],"deny":[{"countries":["FR"],"paths":["/a/"]}]`)}},
		"deny by country and another path": {allowed: true, resources: resources{
			route("x", `,"allow":[{"anyone":true}],"deny":[{"countries":["FR"],"paths":["/b/"]}]`)}},
		"deny by country and another group": {allowed: true, resources: resources{
			route("x", `,"allow":[{"anyone":true}],"deny":[{"groups":["idp/sales"],"countries":["FR"]}]`)}},
		"permit with mtls": {resources: resources{closed, cedar("permit" + all + "when { context.session.mtls };")}},
		"forbid without mtls": {
			resources: resources{open, cedar("forbid" + all + "unless { context.session.mtls };")}},
		"forbid the suspended": {allowed: true,
			resources: resources{open, cedar("forbid" + all + "when { principal is User && principal.suspended };")}},
		"forbid with an old directory": {resources: resources{open,
			cedar("forbid" + all + `when { context.session.directoryAge > duration("1000d") };`)}},
		"forbid without a device": {
			resources: resources{open, cedar("forbid" + all + "unless { context.session has device };")}},
		"permit without a country": {allowed: true,
			resources: resources{closed, cedar("permit" + all + `unless { context.session has "country" };`)}},
		"any action": {allowed: true,
			resources: resources{closed, cedar(`permit (principal, action in Action::"any", resource);`)}},
		"old words in a string": {allowed: true, resources: resources{
			route("x", `,"tags":{"t":"context.session.mtls"}`),
			cedar("permit" + all + `when { resource.hasTag("t") && resource.getTag("t") == "context.session.mtls" };`)}},
		"a service that only Cedar names": {note: "Service/cron is added",
			resources: resources{closed, cedar(`permit (principal == Service::"cron", action, resource);`)}},
		"a group that no service can have": {note: "Service/s: a group is removed",
			resources: resources{closed, stored("Service", "s", `,"spiffe":"spiffe://a/b","groups":["A B"]`)}},
		"paths that differ only in case": {allowed: true, resources: resources{
			route("x", `,"path":"/a","allow":[{"anyone":true}]`),
			stored("Route", "y", `,"hosts":["x.sample.test"],"path":"/A","upstreams":[{"url":"http://127.0.0.1:1"}]`)}},

		"TCP": {refused: `Action::"tcp"`,
			resources: resources{cedar(`forbid (principal, action == Action::"tcp", resource);`)}},
		"an unknown field": {resources: resources{route("x", `,"colour":"red"`)}, refused: `Route/x: json: unknown`},
		"a name that is reserved now": {refused: `name "admin" is reserved`, resources: resources{
			stored("IdentityProvider", "admin", `,"oidc":{"issuer":"https://a.test","client_id":"a"}`)}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			result, err := migrate.Convert(withResources(entries, c.resources...), at, keys)
			if c.refused != "" {
				if !errors.Is(err, migrate.ErrRefused) || !strings.Contains(err.Error(), c.refused) {
					t.Fatalf("Convert: got error %v, want ErrRefused containing %q", err, c.refused)
				}
				return
			}

			check(t, err)
			d := decide(must.Get(state.Build(result.Entries, at)).Config, "eng GET x /a", s.Time)
			if d.Allow != c.allowed || len(d.Errors) > 0 || strings.HasPrefix(d.Reason, "refused") {
				t.Errorf("decision = %+v, want allowed = %t and no errors", d, c.allowed)
			}
			if notes := strings.Join(result.Notes, "\n"); !strings.Contains(notes, c.note) {
				t.Errorf("no migration note contains %q; notes:\n%s", c.note, notes)
			}
		})
	}
}

func TestMigratedSessionMaxDefaultsToOneHour(t *testing.T) {
	t.Parallel()
	s := unpack(t, 1, "c2")
	entries, at := s.stored("c2")
	entries = withResources(entries, stored("Settings", "mesh", `,"issuer":"https://a.test","sign_in_host":"a.test"`))
	result := must.Get(migrate.Convert(entries, at, migrate.KeysOf(s.member("c2"))))
	if got := must.Get(state.Build(result.Entries, at)).Config.Settings.Session.Max; got != resource.Duration(time.Hour) {
		t.Errorf("session.max = %v, want 1h", time.Duration(got))
	}
}
