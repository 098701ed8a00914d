package control_test

import (
	"bytes"
	"fmt"
	"net/netip"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestApplyAcceptsRuleWithTenThousandEmails(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	w := start(t)
	var yaml strings.Builder
	yaml.WriteString("kind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\nallow:\n- emails:\n")
	for i := range 10_000 {
		fmt.Fprintf(&yaml, "  - first.last%d@subsidiary.example.com\n", i)
	}

	req := apply(t, yaml.String())
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", req)))

	d := w.view().Config.Policy.Decide(&policy.Request{Route: "r", Method: "GET", Host: "r.example.com", Path: "/",
		Principal: identity.Identity{Subject: "okta/1", Email: "first.last9999@subsidiary.example.com"},
		SourceIP:  netip.MustParseAddr("192.0.2.1"), Region: "eu-west", Now: w.clock.now()})
	got, err := w.Resources(t.Context(), "Route", "r")
	must.Do(t, err)
	if !d.Allow || !bytes.Equal(got.Resources[0].Spec, req.Resources[0].Spec) {
		t.Errorf("decision for the last user = %+v, stored route has %d bytes; want allow and the route stored unchanged",
			d, len(got.Resources[0].Spec))
	}
}

func TestApplyRejectsTooManyResourcesBeforeParsing(t *testing.T) {
	t.Parallel()
	req := &iapmeshv1.ApplyRequest{Resources: make([]*iapmeshv1.Resource, control.MaxResources+1)}
	_, err := start(t).Apply(t.Context(), "admin/ana", req)
	wantKind(t, "apply", err, fault.Exhausted, "the limit is 5000): give a route several hosts")
}

// numberedRoute returns the YAML of a route with its own host, two allow rules and a deny rule.
func numberedRoute(i, team int) string {
	return fmt.Sprintf("---\nkind: Route\nname: app-%d\nhosts: [app-%[1]d.example.com]\n"+
		"upstreams: [{url: 'http://127.0.0.1:1'}]\nidentity_providers: [okta]\n"+
		"allow: [{groups: [okta/team-%d]}, {groups: [okta/admins], ips: [10.0.0.0/8]}]\n"+
		"deny: [{groups: [okta/contractors], paths: [/admin/]}]\n", i, team)
}

// withRoutes starts a leader with the given number of resources, and returns a function that changes one
// route.
func withRoutes(t testing.TB, resources int) (changeOne func()) {
	t.Helper()
	w := newFixture(t)
	w.configure(func(c *control.Config) { c.Tick = time.Second })
	w.start()

	var yaml strings.Builder
	yaml.WriteString(provider)
	for i := range resources - strings.Count(provider, "kind:") {
		yaml.WriteString(numberedRoute(i, i%200))
	}
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, yaml.String()))))

	team := 0
	return func() {
		team++
		applied, err := w.Apply(t.Context(), "admin/ana", apply(t, numberedRoute(0, team)))
		must.Do(t, err)
		if w.view().Config.Digest != applied.Digest || applied.Changes[0].Action != "update" {
			t.Fatal("after Apply, the leader's view does not have the new digest, or the change was not reported as an update")
		}
	}
}

// The test measures allocations, not time. It cannot run in parallel, because the allocation count covers
// the whole process.
func TestApplyDoesNotCompileTheOtherRoutes(t *testing.T) {
	tier.LongWithoutRace(t)

	const routes = 300
	changeOne := withRoutes(t, routes)

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	changeOne()
	runtime.ReadMemStats(&after)
	if each := (after.Mallocs - before.Mallocs) / routes; each > 200 { // compiling one route takes over 400 allocations
		t.Errorf("allocations per route = %d, want at most 200", each)
	}
}

// BenchmarkApplyOneOf5000 measures the leader's work until its own view includes the change. The budget is
// 0.3 s of CPU time, and it is currently not met.
func BenchmarkApplyOneOf5000(b *testing.B) {
	changeOne := withRoutes(b, control.MaxResources)
	loopWithCPUTime(b, changeOne)
}

// loopWithCPUTime runs the benchmark loop and also reports the CPU time per operation.
func loopWithCPUTime(b *testing.B, operation func()) {
	cpuTime := func() time.Duration {
		var u syscall.Rusage
		must.Do(b, syscall.Getrusage(syscall.RUSAGE_SELF, &u))
		return time.Duration(u.Utime.Nano() + u.Stime.Nano())
	}

	began := cpuTime()
	for b.Loop() {
		operation()
	}
	b.ReportMetric((cpuTime()-began).Seconds()*1000/float64(b.N), "cpu-ms/op")
}

// Apply reuses the results of its first validation when it decides a second time. A change that is
// committed in between must not be lost.
func TestApplyKeepsChangeCommittedBetweenItsSteps(t *testing.T) {
	t.Parallel()
	w := start(t)
	other := apply(t, zones("other")).Resources[0]
	hash := resource.HashOf(resource.Ref{Kind: other.Kind, Name: other.Name}, other.Spec)

	w.engine.setCommitHook(func(txn store.Txn) (bool, error) {
		if len(txn.Puts) == 0 || !strings.HasPrefix(txn.Puts[0].Key, state.PrefixBlob) {
			return false, nil
		}
		w.engine.setCommitHook(nil)
		_, err := w.engine.Commit(t.Context(), store.Txn{Puts: []store.Entry{state.PutBlob(hash, other),
			state.PutManifest(&iapmeshv1.Manifest{
				Entries: []*iapmeshv1.ManifestEntry{{Kind: other.Kind, Name: other.Name, Hash: hash[:]}}})}})
		return false, err
	})

	applied, err := w.Apply(t.Context(), "admin/ana", apply(t, zones("mine")))
	must.Do(t, err)

	got, err := w.Resources(t.Context(), "Zone", "")
	must.Do(t, err)
	if len(got.Resources) != 2 || w.view().Config.Digest != applied.Digest {
		t.Errorf("stored zones = %v, want both zones, and the applied digest in the view", got.Resources)
	}
}

func TestResourcesFiltersByListOfKinds(t *testing.T) {
	t.Parallel()
	w := start(t)
	applied := must.Get(w.Apply(t.Context(), "admin/ana", apply(t, zones("inner")+"---\n"+provider+numberedRoute(0, 0))))

	got := must.Get(w.Resources(t.Context(), "IdentityProvider,Zone", ""))
	if len(got.Resources) != 2 || got.Resources[0].Name != "okta" || got.Resources[1].Name != "inner" {
		t.Errorf("resources = %v, want IdentityProvider/okta and Zone/inner", got.Resources)
	}
	if [32]byte(got.ManifestDigest) != applied.Digest || len(got.Manifest.Entries) != len(applied.Changes) {
		t.Errorf("manifest has %d entries and the digest %x, want %d and %x", len(got.Manifest.Entries), got.ManifestDigest,
			len(applied.Changes), applied.Digest)
	}
}
