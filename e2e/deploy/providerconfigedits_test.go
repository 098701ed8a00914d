package deploy_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	probeInterval = 5 * time.Millisecond
	editedHosts   = 5
)

// editedApp models a public route. If guarded is set, the route has its own policy, which forbids /own.
type editedApp struct {
	name    string
	host    int
	zone    int // an index into editedMesh.zones
	guarded bool
}

// editedMesh is the model of a configuration. The policy of the first zone forbids /zone0, the policy of the
// second /zone1, and both forbid /admin.
type editedMesh struct {
	apps    []editedApp
	zones   [2]string
	service string // the Service that every route names in an allow rule
}

type probe struct {
	host int
	path string
}

func (p probe) hostName() string { return fmt.Sprintf("host%d.localhost", p.host) }

// routeOf returns the name of the route that serves a host, or "".
func (m editedMesh) routeOf(host int) string {
	for _, a := range m.apps {
		if a.host == host {
			return a.name
		}
	}
	return ""
}

// admits reports, for each probe, whether the configuration allows the request.
func (m editedMesh) admits() map[probe]bool {
	all := map[probe]bool{}
	for host := range editedHosts {
		i := slices.IndexFunc(m.apps, func(a editedApp) bool { return a.host == host })
		all[probe{host, "/"}] = i >= 0
		all[probe{host, "/admin"}] = false
		all[probe{host, "/own"}] = i >= 0 && !m.apps[i].guarded
		all[probe{host, "/zone0"}] = i >= 0 && m.apps[i].zone != 0
		all[probe{host, "/zone1"}] = i >= 0 && m.apps[i].zone != 1
	}
	return all
}

// openedBy returns the quoted names of m's routes that have a forbidden path which next admits.
func (m editedMesh) openedBy(next editedMesh) (routes []string) {
	after := next.admits()
	for p, admitted := range m.admits() {
		if name := m.routeOf(p.host); name != "" && !admitted && after[p] {
			routes = append(routes, strconv.Quote(name))
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(routes)))
}

// documents returns the model's resources keyed by lowercase "kind/name", in a syntax that is valid as both
// YAML and HCL.
func (m editedMesh) documents() map[string]string {
	docs := map[string]string{}
	add := func(kind, name, fields string) {
		docs[strings.ToLower(kind)+"/"+name] = fmt.Sprintf(`{"kind": %q, "name": %q%s}`, kind, name, fields)
	}
	forbid := func(name, scope, paths string) {
		add("Policy", name, fmt.Sprintf(`, "cedar": %q`, fmt.Sprintf(
			`@id(%q) forbid (principal, action, resource %s) when { context.http.under.containsAny([%s]) };`,
			name, scope, paths)))
	}

	add("Service", m.service, "")
	for i, zone := range m.zones {
		add("Zone", zone, "")
		forbid(zone+"-paths", fmt.Sprintf("in Zone::%q", zone), fmt.Sprintf(`"/admin", "/zone%d"`, i))
	}
	for _, a := range m.apps {
		add("Route", a.name, fmt.Sprintf(`, "hosts": [%q], "zone": %q, "answer": {"status": 200}, `+
			`"allow": [{"anyone": true}, {"services": [%q]}]`, probe{host: a.host}.hostName(), m.zones[a.zone], m.service))
		if a.guarded {
			forbid(a.name+"-own", fmt.Sprintf("== Route::%q", a.name), `"/own"`)
		}
	}
	return docs
}

// configEdits are the possible edits to a model. Each keeps the number of applications between two and
// editedHosts. The fresh argument is an unused name.
var configEdits = map[string]func(r *rand.Rand, m *editedMesh, fresh string){
	"rename a route":      func(r *rand.Rand, m *editedMesh, fresh string) { m.apps[r.IntN(len(m.apps))].name = fresh },
	"rename a zone":       func(r *rand.Rand, m *editedMesh, fresh string) { m.zones[r.IntN(2)] = fresh },
	"replace the Service": func(_ *rand.Rand, m *editedMesh, fresh string) { m.service = fresh },
	"swap two names": func(r *rand.Rand, m *editedMesh, _ string) {
		at := r.Perm(len(m.apps))
		m.apps[at[0]].name, m.apps[at[1]].name = m.apps[at[1]].name, m.apps[at[0]].name
	},
	"swap two hosts": func(r *rand.Rand, m *editedMesh, _ string) {
		at := r.Perm(len(m.apps))
		m.apps[at[0]].host, m.apps[at[1]].host = m.apps[at[1]].host, m.apps[at[0]].host
	},
	"move a route to the other zone": func(r *rand.Rand, m *editedMesh, _ string) {
		m.apps[r.IntN(len(m.apps))].zone ^= 1
	},
	"move all routes to a new zone": func(_ *rand.Rand, m *editedMesh, fresh string) {
		m.zones[0] = fresh
		for i := range m.apps {
			m.apps[i].zone = 0
		}
	},
	"add or remove a route": func(r *rand.Rand, m *editedMesh, fresh string) {
		free := slices.DeleteFunc(r.Perm(editedHosts), func(host int) bool { return m.admits()[probe{host, "/"}] })
		if len(free) == 0 || len(m.apps) > 2 && r.IntN(2) == 0 {
			m.apps = m.apps[1:]
			return
		}
		m.apps = append(m.apps, editedApp{fresh, free[0], r.IntN(2), r.IntN(2) == 0})
	},
}

// configEditor applies models to a development mesh.
type configEditor struct {
	*harness.DevMesh
	t       *testing.T
	tf      *terraform
	r       *rand.Rand
	visitor *harness.Person
	others  []string // the resources that the development mesh started with
	current editedMesh
}

func (e *configEditor) resources() []string {
	return slices.Sorted(strings.FieldsSeq(strings.ToLower(e.Run("get", "all", "-o", "name"))))
}

// write puts each document into either the HCL list or a YAML file, in a random order.
func (e *configEditor) write(m editedMesh, more ...string) {
	documents := m.documents()
	for _, name := range slices.Sorted(maps.Keys(documents)) {
		more = append(more, documents[name])
	}
	e.r.Shuffle(len(more), func(i, j int) { more[i], more[j] = more[j], more[i] })

	split := e.r.IntN(len(more) + 1)
	harness.WriteFile(e.t, filepath.Join(e.tf.dir, "mesh.yaml"), strings.Join(more[split:], "\n---\n"))
	files := `files = { "mesh.yaml" = file("mesh.yaml") }`
	if split == len(more) { // an empty files argument may not delete anything
		files = ""
	}

	// Only the routes that really open are confirmed, so any other refusal fails the test.
	provider := `provider "iapmesh" { allow_public = [` + strings.Join(e.current.openedBy(m), ", ") + `] }`
	e.tf.write(provider, block("config", "main", `name = "main"`, files,
		"documents = ["+strings.Join(more[:split], ",\n")+"]"))
}

// probeUnchanged returns a check that sends every probe for which the configurations a and b make the same
// decision, and expects that decision.
func (e *configEditor) probeUnchanged(a, b editedMesh) func() error {
	first, second := a.admits(), b.admits()
	return func() error {
		for p, want := range first {
			if want != second[p] {
				continue
			}

			answer, err := e.visitor.Tries(e.In("eu-west"), p.hostName(), p.path)
			// A request that is in flight when its route is renamed ends with 404, as on any deleted route. The
			// next request must succeed, because the same commit has created the new route.
			if answer.Status == http.StatusNotFound && a.routeOf(p.host) != b.routeOf(p.host) {
				answer, err = e.visitor.Tries(e.In("eu-west"), p.hostName(), p.path)
			}
			if admitted := err == nil && answer.Status == http.StatusOK; admitted != want {
				return fmt.Errorf("%s%s: status %d, error %w; want admitted: %t", p.hostName(), p.path,
					answer.Status, err, want)
			}
		}
		return nil
	}
}

// change runs a command that must bring the mesh to the model next in at most one commit. It checks that
// requests which the change does not affect keep their outcome throughout.
func (e *configEditor) change(next editedMesh, want []string, command func()) {
	e.t.Helper()
	holdsThroughout(e.t, e.probeUnchanged(e.current, next), func() {
		if n := commitsOf(&e.CommandLine, command); n > 1 {
			e.t.Errorf("the change took %d commits, want at most 1", n)
		}
		harness.Eventually(e.t, harness.DoneWithin, "the proxy has the change", e.probeUnchanged(next, next))
	})

	want = slices.Sorted(slices.Values(slices.Concat(want, e.others)))
	if got := e.resources(); !slices.Equal(got, want) {
		e.t.Fatalf("resources in the mesh = %v, want %v", got, want)
	}
	e.current = next
}

func (e *configEditor) apply(next editedMesh) {
	e.t.Helper()
	e.write(next)
	e.change(next, slices.Collect(maps.Keys(next.documents())), func() { e.tf.run("apply -auto-approve") })
}

// failToApply applies an edit that passes the plan but that the leader rejects during the apply, and checks
// that the configuration is unchanged.
func (e *configEditor) failToApply(next editedMesh) {
	e.t.Helper()
	before := slices.Collect(maps.Keys(e.current.documents()))

	// The plan cannot check the zone's name, and the provider makes no dry run once it has set a secret.
	e.write(next)
	main, config := filepath.Join(e.tf.dir, "main.tf"), `resource "iapmesh_config"`
	harness.ReplaceInFile(e.t, main, "documents = [", "documents = ["+routeDocument("late",
		`zone = "${iapmesh_secret.first.name}-missing${substr(uuid(), 0, 0)}"`)+",")
	harness.ReplaceInFile(e.t, main, config, block("secret", "first", `name = "first"`, `value_wo = "s3cret"`,
		`value_wo_version = 1`)+config)
	e.change(e.current, before, func() {
		e.tf.refuses("apply -auto-approve", "first-missing", "None of its documents were changed")
	})
}

// applyRandomConfigEdits makes every edit in configEdits once, in random order, with editsPerApply edits in
// each apply. Every second apply is preceded by a failing one.
func applyRandomConfigEdits(t *testing.T, program string, seed uint64, editsPerApply int) {
	m := harness.StartMeshOf(t, program)
	e := &configEditor{DevMesh: m, t: t, r: rand.New(rand.NewPCG(seed, 0)), visitor: m.Person("ana"),
		tf: newTerraform(t, append(m.Env, "IAPMESH_PROFILE="+m.Profile)).withFastStartup()}
	e.others = e.resources()

	e.apply(editedMesh{zones: [2]string{"blue", "green"}, service: "robot",
		apps: []editedApp{{"app0", 0, 0, true}, {"app1", 1, 1, false}, {"app2", 2, 0, true}}})

	names := slices.Sorted(maps.Keys(configEdits))
	e.r.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	step := 0
	for edits := range slices.Chunk(names, editsPerApply) {
		next := e.current
		next.apps = slices.Clone(next.apps)
		for i, name := range edits {
			configEdits[name](e.r, &next, fmt.Sprintf("new%d-%d", step, i))
		}

		t.Logf("%s: %+v", strings.Join(edits, ", "), next)
		if step++; step%2 == 0 {
			e.failToApply(next)
		}
		e.apply(next)
	}

	e.tf.run("plan -detailed-exitcode", "No changes")
	e.change(editedMesh{}, nil, func() { e.tf.run("destroy -auto-approve") })
}

func TestTerraformAppliesEachConfigEditAtomically(t *testing.T) {
	t.Parallel()
	applyRandomConfigEdits(t, harness.Binary(t), 1, 2)
}

// TestReleaseAppliesRandomConfigEdits uses new seeds in each run, unless the SEED variable selects them.
func TestReleaseAppliesRandomConfigEdits(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform")
	withRandomSeeds(t, func(t *testing.T, program string, seed uint64) {
		applyRandomConfigEdits(t, program, seed, 1)
		applyRandomConfigEdits(t, program, seed, 3)
	})
}

// withRandomSeeds runs a test with two new seeds, or with the seeds in SEED. Even seeds use the binary of
// the previous release.
func withRandomSeeds(t *testing.T, test func(t *testing.T, program string, seed uint64)) {
	t.Helper()
	seeds := strings.Fields(os.Getenv("SEED"))
	if len(seeds) == 0 {
		first := rand.Uint64N(1_000_000)
		seeds = []string{fmt.Sprint(first), fmt.Sprint(first + 1)}
	}

	for _, text := range seeds {
		t.Run("SEED="+text, func(t *testing.T) {
			seed, program := must.Get(strconv.ParseUint(text, 10, 64)), harness.Binary(t)
			if seed%2 == 0 {
				program = harness.Released(t)
			}
			test(t, program, seed)
		})
	}
}
