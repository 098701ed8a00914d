package proxy_test

import (
	"context"
	"fmt"
	"hash/maphash"
	"iter"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestIncrementalViewEqualsViewFromScratch(t *testing.T) {
	t.Parallel()
	const seeds, steps = 2, 60
	versions, mesh := resourceVersions(t), newTestMesh(t, options{})
	newProxy := func() *proxy.Proxy {
		cfg := mesh.cfg
		cfg.DialNode = func(context.Context, string) (net.Conn, error) { return nil, net.ErrClosed }
		return must.Get(proxy.New(cfg))
	}

	edited, invalid, shared := map[string]bool{}, 0, 0
	for seed := range uint64(seeds) {
		random, commits, running := rand.New(rand.NewPCG(seed, 0)), newCommitLog(t, mesh), newProxy()
		valid := resourceSet{}
		for _, d := range slices.Backward(versions) {
			valid[d.Ref()] = d
		}
		before, _ := commits.apply(valid)
		if before.Problem != nil {
			t.Fatal(before.Problem.Err)
		}
		stateBefore := describeView(before, running.PlanFor(before))

		for step := range steps {
			next, edits := valid.edited(random, versions)
			view, scratch := commits.apply(next)
			where := fmt.Sprintf("seed %d, step %d, after editing %v", seed, step, edits)
			if view.Problem != nil || scratch.Problem != nil {
				if view.Problem == nil || scratch.Problem == nil || view.Problem.Err.Error() != scratch.Problem.Err.Error() {
					t.Fatalf("%s: problem = %v, want %v", where, view.Problem, scratch.Problem)
				}
				invalid++
				continue
			}

			planBefore, plan := running.PlanFor(before), running.PlanFor(view)
			got := describeView(view, plan)
			if diff := cmp.Diff(describeView(scratch, newProxy().PlanFor(scratch)), got); diff != "" {
				t.Fatalf("%s, the views differ (-from scratch +incremental):\n%s", where, diff)
			}

			// Requests that began earlier still have the old view, with or without its plan.
			for _, old := range []any{planBefore, running.PlanFor(before)} {
				if view.Config == before.Config {
					break
				}
				if diff := cmp.Diff(stateBefore, describeView(before, old)); diff != "" {
					t.Fatalf("%s, the previous view has changed (-before +after):\n%s", where, diff)
				}
			}
			if running.PlanFor(view) != plan || !plan.IsUsedByHealthChecks() {
				t.Fatalf("%s: an older plan is still in use", where)
			}

			for _, ref := range edits {
				edited[ref.Kind] = true
			}
			if forum := plan.Route("forum"); plan != planBefore && forum != nil && forum == planBefore.Route("forum") {
				shared++
			}
			if plan != planBefore {
				stateBefore = got
			}
			valid, before = next, view
		}
	}

	if kinds := slices.Sorted(maps.Keys(edited)); !slices.Equal(kinds, resource.Kinds()) {
		t.Errorf("edited kinds = %v, want %v: add versions to testdata/versions.yaml", kinds, resource.Kinds())
	}
	if invalid < steps/4 || shared < steps/4 {
		t.Errorf("%d edits were invalid and %d reused a route's plan, want at least %d each", invalid, shared, steps/4)
	}
}

// resourceVersions returns several versions of each resource.
func resourceVersions(t *testing.T) []resource.Document {
	ca := func() string { return strconv.Quote(string(must.Get(mdm.New("Laptops")).PEM())) }
	text := strings.NewReplacer("FIRST_CA", ca(), "SECOND_CA", ca(), "HOST_KEY", hostKey).
		Replace(string(must.Get(os.ReadFile("testdata/versions.yaml"))))

	var all []resource.Document
	for version := range strings.SplitSeq(text, "\n---\n") {
		docs, err := resource.Parse("versions.yaml", []byte(version))
		if err != nil {
			t.Errorf("%v in:\n%s", err, version)
		}
		all = append(all, docs...)
	}
	return all
}

type resourceSet map[resource.Ref]resource.Document

// edited returns a copy of s in which up to three random resources are set to a random version or deleted.
func (s resourceSet) edited(random *rand.Rand, versions []resource.Document) (next resourceSet, edits []resource.Ref) {
	next = maps.Clone(s)
	onlyRoutes := random.IntN(2) == 0
	for count := 1 + random.IntN(3); len(edits) < count; {
		d := versions[random.IntN(len(versions))]
		if onlyRoutes && d.Ref().Kind != "Route" {
			continue
		}

		next[d.Ref()], edits = d, append(edits, d.Ref())
		if random.IntN(5) == 0 {
			delete(next, d.Ref())
		}
	}
	return next, edits
}

// commitLog is a store that a state.Source follows.
type commitLog struct {
	t       *testing.T
	changes chan store.Change
	source  *state.Source
	at      store.Revision
	entries map[string]store.Entry
}

func newCommitLog(t *testing.T, mesh *testMesh) *commitLog {
	l := &commitLog{t: t, changes: make(chan store.Change), at: store.Revision{Epoch: 1}, entries: map[string]store.Entry{}}
	l.source = state.NewSource(l, slog.New(slog.DiscardHandler))
	mesh.run(l.source.Run)
	return l
}

func (l *commitLog) Watch(ctx context.Context, _ store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) {
		for {
			select {
			case c := <-l.changes:
				if !yield(c, nil) {
					return
				}
			case <-ctx.Done():
				yield(store.Change{}, ctx.Err())
				return
			}
		}
	}
}

// apply commits a configuration. It returns the source's next view, and a view that is built from scratch.
func (l *commitLog) apply(resources resourceSet) (incremental, scratch *state.View) {
	l.at.Index++
	change := store.Change{Revision: l.at, Reset: l.at.Index == 1}
	put := func(e store.Entry) {
		e.Revision = l.at
		l.entries[e.Key], change.Entries = e, append(change.Entries, e)
	}

	manifest := new(iapmeshv1.Manifest)
	for _, ref := range slices.SortedFunc(maps.Keys(resources), resource.Ref.Compare) {
		d := resources[ref]
		manifest.Entries = append(manifest.Entries, &iapmeshv1.ManifestEntry{Kind: ref.Kind, Name: ref.Name, Hash: d.Hash[:]})
		if _, stored := l.entries[state.BlobPath(d.Hash)]; !stored {
			put(state.PutBlob(d.Hash, &iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: d.JSON, Source: d.Source}))
		}
	}
	put(state.PutManifest(manifest))
	put(state.PutMesh(keyring.Mesh{ID: "mesh", TrustDomain: "mesh.test"}))

	l.changes <- change
	scratch, _ = state.Build(slices.Collect(maps.Values(l.entries)), l.at) // the view has the problem
	return must.Get(l.source.WaitRevision(l.t.Context(), l.at)), scratch
}

// describeView returns a hash of each field of a view's configuration, policy set and plan. It adds some
// decisions, because a hash does not cover what functions do.
func describeView(v *state.View, plan any) map[string]string {
	out, hashes := map[string]string{}, structureHashes{}
	for _, part := range []any{v.Config, v.Config.Policy, plan} {
		value := reflect.ValueOf(part).Elem()
		for i := range value.NumField() {
			out[value.Type().String()+"."+value.Type().Field(i).Name] = fmt.Sprint(hashes.field(value, i))
		}
	}

	callers := []identity.Identity{{}, identity.Service("ci", []string{"ci"}), {Subject: "open/1", Email: "eve@gmail.com"},
		{Subject: "okta/1", Email: "ana@example.com", Groups: []string{"okta/eng", "okta/temps"}}}
	for _, r := range v.Config.Routes {
		for _, who := range callers {
			d := v.Config.Policy.Decide(&policy.Request{Route: r.Name, Principal: who, Anonymous: who.Subject == "",
				Method: http.MethodGet, Host: strings.Replace(r.Hosts[0], "*", "web-1", 1), Path: "/PRIVATE/x", Region: "eu-west",
				SourceIP: netip.MustParseAddr("192.0.2.1"), Now: time.Date(2027, 1, 4, 12, 0, 0, 0, time.UTC)})
			out["decision of "+r.Name+" for "+who.Subject] = fmt.Sprint(d.Allow, d.Reason)
		}
	}
	return out
}

// notCompared lists the fields that do not follow from the configuration, or that record how it was built.
// All other fields are compared, including those that are added later.
var notCompared = []string{"policy.Set.compiled", "resource.Configuration.slipCache",
	"proxy.plan.view", "proxy.plan.public", "proxy.plan.relayConfig",
	"proxy.routePlan.load", "proxy.routePlan.seconds", "proxy.routePlan.usual",
	"healthcheck.Route.Forwarder", "upstream.Group.pool", "upstream.Region.pool"}

// unordered lists the slices that are filled from maps.
var unordered = []string{"policy.route.lists", "policy.route.groups", "policy.route.buckets",
	"resource.Configuration.wildcards", "proxy.routePlan.requests", "proxy.routePlan.secrets", "proxy.routePlan.answers"}

var structureSeed = maphash.MakeSeed()

// structureHashes computes hashes of values and everything that they refer to. It remembers the hashes of
// pointers, which makes it much faster than cmp.Diff for rules that many routes share.
type structureHashes map[typedPointer]uint64

type typedPointer struct {
	to      reflect.Type
	address uintptr
}

func mixHashes(a, b uint64) uint64 { return maphash.Comparable(structureSeed, [2]uint64{a, b}) }

func (h structureHashes) field(v reflect.Value, i int) uint64 {
	name := v.Type().String() + "." + v.Type().Field(i).Name
	isConnectionState := v.Type().String() == "upstream.Upstream" && name != "upstream.Upstream.config"
	if isConnectionState || slices.Contains(notCompared, name) {
		return 0
	}
	return h.of(v.Field(i), slices.Contains(unordered, name))
}

func (h structureHashes) of(v reflect.Value, anyOrder bool) (sum uint64) {
	switch v.Kind() {
	case reflect.Invalid:
	case reflect.Func:
		sum = maphash.Comparable(structureSeed, v.IsNil())
	case reflect.Interface:
		if !v.IsNil() {
			sum = mixHashes(maphash.String(structureSeed, v.Elem().Type().String()), h.of(v.Elem(), false))
		}
	case reflect.Pointer:
		key := typedPointer{v.Type(), v.Pointer()}
		if _, known := h[key]; !known {
			h[key] = 0 // ends a cycle
			h[key] = h.of(v.Elem(), false)
		}
		sum = h[key]
	case reflect.Map:
		for i := v.MapRange(); i.Next(); {
			sum += mixHashes(h.of(i.Key(), false), h.of(i.Value(), false))
		}
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			if element := h.of(v.Index(i), anyOrder); anyOrder && v.Kind() == reflect.Slice {
				sum += mixHashes(0, element)
			} else {
				sum = mixHashes(sum, element)
			}
		}
	case reflect.Struct:
		if from := v.Type().PkgPath(); from == "sync" || from == "sync/atomic" || from == "time" {
			return 0 // locks, and caches that are filled on first use
		}
		for i := range v.NumField() {
			sum = mixHashes(sum, h.field(v, i))
		}
	default:
		sum = maphash.String(structureSeed, fmt.Sprint(v))
	}
	return sum
}

// Each version of the route allows one path, and tells the application which version forwarded the request.
func TestRequestNeverSeesNewRouteWithOldPolicy(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if version := r.Header.Get("X-Version"); r.URL.Path != "/"+version {
			t.Errorf("version %s of the route forwarded %s, which its policy denies", version, r.URL.Path)
		}
	})})
	unchanged := mesh.config.Documents()
	applyVersion := func(version int) {
		docs := must.Get(resource.Parse("mesh.yaml", fmt.Appendf(nil, `{kind: Route, name: versioned, hosts: [v.example.com],
  upstreams: [{url: '%s'}], request_headers: {X-Version: '%d'}, allow: [{anyone: true, paths: ['=/%[2]d']}]}`, mesh.app.URL, version%2)))
		mesh.config = must.Get(mesh.config.Recompile(slices.Concat(unchanged, docs), []string{"eu-west"}))
		mesh.commit(func(*keyring.Contents) {})
	}

	for version := range 20 {
		var requests sync.WaitGroup
		for path := range 4 {
			requests.Go(func() {
				if res, err := mesh.server.Client().Do(mesh.request(http.MethodGet, "v.example.com", fmt.Sprint("/", path%2), nil)); err == nil {
					res.Body.Close()
				}
			})
		}
		applyVersion(version)
		requests.Wait()

		allowed, denied := mesh.get("v.example.com", fmt.Sprint("/", version%2), nil), mesh.get("v.example.com", fmt.Sprint("/", 1-version%2), nil)
		if allowed.StatusCode != http.StatusOK || denied.StatusCode == http.StatusOK {
			t.Fatalf("version %d: its path gets %s and the other path %s, want only its path allowed", version, allowed.Status, denied.Status)
		}
	}
}

// The test counts allocations, so it cannot run in parallel.
func TestChangingOneRouteDoesNotCompileOrPlanTheOthers(t *testing.T) {
	const routes = 300
	changeOne := meshWithManyRoutes(t, routes)
	if each := testing.AllocsPerRun(2, changeOne) / routes; each > 30 { // building from scratch takes over 1,000
		t.Errorf("allocations per route = %.0f, want at most 30", each)
	}
}

// BenchmarkChangeOneOf4900Routes measures compiling and planning, without the rest of a proxy's work.
func BenchmarkChangeOneOf4900Routes(b *testing.B) {
	changeOne := meshWithManyRoutes(b, 4900)
	for b.Loop() {
		changeOne()
	}
}

// meshWithManyRoutes returns a function that changes one route. Anyone can sign up at the routes' provider, so
// compiling a route includes a search for rules to close.
func meshWithManyRoutes(t testing.TB, routes int) (changeOne func()) {
	route := func(i, team int) string {
		return fmt.Sprintf("---\n{kind: Route, name: app-%d, hosts: [app-%[1]d.example.com], identity_providers: [gitlab], "+
			"upstreams: [{url: 'http://127.0.0.1:1'}], assertion: {claim_headers: {X-Forwarded-User: user}}, "+
			"allow: [{groups: [gitlab/team-%d]}, {groups: [gitlab/admins], ips: [10.0.0.0/8]}], "+
			"deny: [{groups: [gitlab/contractors], paths: [/admin/]}]}\n", i, team)
	}
	var yaml strings.Builder
	yaml.WriteString("---\n{kind: IdentityProvider, name: gitlab, oidc: {issuer: 'https://gitlab.com', client_id: a}}\n")
	for i := range routes {
		yaml.WriteString(route(i, i%200))
	}

	mesh := newTestMesh(t, options{routes: yaml.String(), plain: true})
	mesh.proxy.PlanFor(mesh.views.Load())
	docs, team := mesh.config.Documents(), 0
	at := slices.IndexFunc(docs, func(d resource.Document) bool { return d.Ref().Name == "app-0" })
	return func() {
		team++
		docs[at] = must.Get(resource.Parse("mesh.yaml", []byte(route(0, team))))[0]
		mesh.config = must.Get(mesh.config.Recompile(docs, []string{"eu-west"}))
		mesh.proxy.PlanFor(mesh.next(func(*keyring.Contents) {}))
	}
}
