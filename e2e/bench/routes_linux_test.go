package bench_test

import (
	"fmt"
	"net/http"
	"net/rpc"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const (
	routeRounds = 10
	// routeSettling is how long proxies get to finish the work that a change causes. They review their secrets up
	// to five seconds later.
	routeSettling = 6 * time.Second

	// Targets for 4,900 routes, as ratios to release 0.8.
	targetRoutes   = 4900
	targetApply    = 0.2
	targetGetRoute = 0.1
)

// TestManyRoutes measures two meshes with IAPMESH_ROUTES routes side by side. One runs the binary under test,
// and the other runs IAPMESH_OLD. See "A large configuration" in docs/performance.md.
func TestManyRoutes(t *testing.T) {
	routes, err := strconv.Atoi(os.Getenv("IAPMESH_ROUTES"))
	if err != nil {
		t.Skip("make bench-routes runs this test")
	}
	t.Setenv("GOGC", "") // the nodes inherit this variable

	b := &routeBench{t: t, routes: routes}
	b.meshes = [2]*routeMesh{startRouteMesh(t, os.Getenv("IAPMESH_OLD"), routes), startRouteMesh(t, harness.Binary(t), routes)}
	b.table = tabwriter.NewWriter(&b.text, 0, 0, 2, ' ', 0)
	fmt.Fprintf(b.table, "CPU time with %d routes, ms\told\tnew\tratio\n", routes)
	if dir := os.Getenv("IAPMESH_PROFILES"); dir != "" {
		b.profile = b.meshes[1].profileProxy(dir)
	}
	<-time.After(routeSettling)

	idle := b.proxyLoad("idle", func() { <-time.After(routeSettling) })
	b.add("proxy: an idle second", 0, idle)
	b.measureProxies("apply one route", targetApply, idle, (*routeMesh).applyOneRoute)
	b.measureProxies("set secret", 0, idle, func(m *routeMesh, round int) {
		m.Run("set", "secret", "other", "--file", m.Write("other", fmt.Sprint("value ", round)), "--wait")
	})

	b.measureCommand(targetGetRoute, "dev/team-7", "get", "route", "app-7")
	b.measureCommand(targetGetRoute, "dev/team-7", "describe", "route", "app-7")
	b.measureCommand(0, "app-7", "get", "policy", "app-7")

	must.Do(t, b.table.Flush())
	t.Logf("\n%s", &b.text)
}

// routeBench compares an old mesh with a new one. Each pair holds the old value first.
type routeBench struct {
	t       *testing.T
	routes  int
	meshes  [2]*routeMesh
	profile func(name string) (stop func()) // may be nil
	table   *tabwriter.Writer
	text    strings.Builder
}

// add reports a row, whose values are in seconds. A target of 0 means none.
func (b *routeBench) add(name string, target float64, cpu [2]float64) {
	ratio := cpu[1] / cpu[0]
	fmt.Fprintf(b.table, "%s\t%.1f\t%.1f\t%.2f\n", name, 1000*cpu[0], 1000*cpu[1], ratio)
	if min(cpu[0], cpu[1]) <= 0 {
		b.t.Errorf("%s: the idle load varied too much for a result: use an otherwise idle machine", name)
	}
	if b.routes >= targetRoutes && target > 0 && ratio > target {
		b.t.Errorf("%s: %.2f times the old CPU time, want at most %.2f", name, ratio, target)
	}
}

// proxyLoad returns the mean number of cores that a proxy uses during work and while it settles.
func (b *routeBench) proxyLoad(name string, work func()) (cores [2]float64) {
	if b.profile != nil {
		defer b.profile(name)()
	}

	before, start := [2]time.Duration{b.meshes[0].proxyCPU(), b.meshes[1].proxyCPU()}, time.Now()
	work()
	<-time.After(routeSettling)
	for i, m := range b.meshes {
		cores[i] = float64(m.proxyCPU()-before[i]) / float64(time.Since(start))
	}
	return cores
}

// measureProxies reports a proxy's mean CPU time for a change, less its idle load.
func (b *routeBench) measureProxies(name string, target float64, idle [2]float64, change func(*routeMesh, int)) {
	start := time.Now()
	cpu := b.proxyLoad(name, func() {
		for round := range routeRounds {
			for _, m := range b.meshes {
				change(m, round)
			}
		}
	})

	for i := range cpu {
		cpu[i] = (cpu[i] - idle[i]) * time.Since(start).Seconds() / routeRounds
	}
	b.add("proxy: "+name, target, cpu)
}

// measureCommand reports the median CPU time of the CLI and the leader for a command that must print want.
func (b *routeBench) measureCommand(target float64, want string, args ...string) {
	var times [2][]float64
	for range routeRounds / 2 {
		for i, m := range b.meshes {
			before := m.usedCPU()
			out := m.Run(args...)
			times[i] = append(times[i], (m.usedCPU() - before).Seconds())
			if !strings.Contains(out, want) {
				b.t.Fatalf("%v printed %q, want %q", args, out, want)
			}
		}
	}
	b.add(strings.Join(args, " "), target, [2]float64{harness.Median(times[0]), harness.Median(times[1])})
}

// routeMesh is a mesh with many routes.
type routeMesh struct {
	*company
	api   iapmeshv1.ConfigServiceClient
	users []*http.Client // one for each proxy
}

// startRouteMesh gives each route its own host, two allow rules and a deny rule.
func startRouteMesh(t *testing.T, program string, routes int) *routeMesh {
	m := &routeMesh{company: startCompanyNodes(t, program)}
	resources := []string{m.Configuration(), `kind: Policy
name: app-7
cedar: '@id("read-only") forbid (principal, action == Action::"DELETE", resource == Route::"app-8");'
`}
	for i := range routes {
		resources = append(resources, fmt.Sprintf(`kind: Route
name: app-%d
hosts: [app-%[1]d.%s]
identity_providers: [dev]
upstreams: [{url: '%s'}]
allow: [{groups: [dev/team-%d]}, {groups: [dev/admins], ips: [10.0.0.0/8]}]
deny: [{groups: [dev/contractors], paths: [/admin/]}]
`, i, harness.MixedAppHost, m.App, i%200))
	}

	for _, p := range m.proxies {
		m.users = append(m.users, dev.Client(m.ClientConfig(p.Dial)))
	}
	owner := must.Get(client.Dial(m.Profile))
	t.Cleanup(func() { must.Do(t, owner.Close()) })
	m.api = iapmeshv1.NewConfigServiceClient(owner.Conn())
	m.apply(strings.Join(resources, "---\n"))
	m.applyOneRoute(1)
	return m
}

// apply calls the API, because the CLI's preview would take most of the benchmark's time.
func (m *routeMesh) apply(yaml string) {
	req := new(iapmeshv1.ApplyRequest)
	for _, d := range must.Get(resource.Parse("mesh.yaml", []byte(yaml))) {
		req.Resources = append(req.Resources,
			&iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON, Source: d.Source})
	}
	must.Get(m.api.Apply(m.T.Context(), req))
}

// applyOneRoute changes a route, and waits until every proxy serves the new version.
func (m *routeMesh) applyOneRoute(round int) {
	status := []int{http.StatusOK, http.StatusAccepted}[round%2]
	m.apply(fmt.Sprintf("{kind: Route, name: one, hosts: [%s], path: /one, allow: [{anyone: true}], answer: {status: %d}}\n",
		harness.MixedAppHost, status))

	for i, p := range m.proxies {
		harness.Eventually(m.T, harness.DoneWithin, p.Name+" serves the new route", func() error {
			response, err := m.users[i].Get("https://" + harness.MixedAppHost + "/one")
			if err != nil {
				return err
			}
			defer response.Body.Close()
			if response.StatusCode != status {
				return fmt.Errorf("status = %d, want %d", response.StatusCode, status)
			}
			return nil
		})
	}
}

// proxyCPU returns the mean CPU time of the proxies.
func (m *routeMesh) proxyCPU() (sum time.Duration) {
	for _, p := range m.proxies {
		sum += p.CPU()
	}
	return sum / time.Duration(len(m.proxies))
}

// profileProxy restarts a proxy as a child of this test, and returns a function that starts a CPU profile.
func (m *routeMesh) profileProxy(dir string) func(name string) (stop func()) {
	must.Do(m.T, os.MkdirAll(dir, 0o755))
	address := nodetest.Addresses(m.T)()
	m.proxies[0].Launch = func(cmd *exec.Cmd) error {
		cmd.Env = append(cmd.Environ(), childAddress+"="+address)
		return cmd.Start()
	}
	m.proxies[0].Restart(must.Get(os.Executable()))

	child := must.Get(rpc.Dial("tcp", address))
	return func(name string) func() {
		path := filepath.Join(dir, strings.ReplaceAll(name, " ", "-")+".pprof")
		must.Do(m.T, child.Call("Profiler.Start", path, new(Nothing)))
		return func() { must.Do(m.T, child.Call("Profiler.Stop", Nothing(false), new(Nothing))) }
	}
}
