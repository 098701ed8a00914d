package deploy_test

import (
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/big"
	"math/rand/v2"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// listBlock is a resource block with one instance for each application of a list.
type listBlock struct {
	address string // such as "route.app"
	kind    string // the kind in mesh.yaml; empty for secrets and keys
	fields  string // JSON members, in which <app>, <index> and <ca> depend on the element
	needs   string // the space-separated addresses that the block depends on
	forEach bool
}

func forbidAdmin(name, scope string) string {
	return fmt.Sprintf(`"name": %q, "cedar": %q`, name, fmt.Sprintf(
		`@id(%q) forbid (principal, action, resource %s) when { context.http.under.contains("/admin") };`, name, scope))
}

// routesWithPolicies returns blocks for a zone, a route that references the zone, and a policy that
// references the route.
func routesWithPolicies() []listBlock {
	return []listBlock{
		{address: "zone.outer", kind: "Zone", fields: `"name": "<app>-outer"`},
		{address: "route.named", kind: "Route", needs: "zone.outer", fields: `"name": "<app>-named",
			"hosts": ["<app>-named.example.com"], "answer": {"status": 200}, "zone": "<app>-outer"`},
		{address: "policy.named", kind: "Policy", needs: "route.named",
			fields: forbidAdmin("<app>-named", `== Route::"<app>-named"`)},
	}
}

// everyKind returns a list block for every resource kind except Settings, which is a singleton.
func everyKind(t *testing.T) []listBlock {
	t.Helper()
	nowhere := "https://" + harness.FreeAddress(t)

	blocks := append(routesWithPolicies(), []listBlock{
		{address: "secret.app", fields: `"name": "<app>-secret", "value_wo": "s3cret", "value_wo_version": 1`},
		{address: "provisioning_key.app", fields: `"name": "<app>-key", "grants": ["proxy"], "issuer": "` + nowhere +
			`", "claims": {"sub": ["<app>"]}`},
		{address: "identity_provider.app", kind: "IdentityProvider", needs: "secret.app", fields: `"name": "<app>",
			"oidc": {"issuer": "` + nowhere + `/<app>", "client_id": "mesh", "client_secret": {"secret": "<app>-secret"}}`},
		{address: "temporary_group.app", kind: "TemporaryGroup", needs: "identity_provider.app",
			fields: `"name": "<app>", "requesters": ["<app>/eng"], "approvers": ["<app>/leads"], "max": "1h"`},
		{address: "service.app", kind: "Service", fields: `"name": "<app>", "groups": ["<app>"]`},
		{address: "schedule.app", kind: "Schedule", fields: `"name": "<app>", "time_zone": "UTC"`},
		{address: "device_authority.app", kind: "DeviceAuthority",
			fields: `"name": "<app>", "id": "common_name", "ca": "<ca>"`},
		{address: "zone.app", kind: "Zone", fields: `"name": "<app>"`},
		{address: "policy.app", kind: "Policy", needs: "zone.app", fields: forbidAdmin("<app>", `in Zone::"<app>"`)},
		{address: "route.app", kind: "Route",
			needs: "policy.app temporary_group.app service.app schedule.app device_authority.app",
			fields: `"name": "<app>", "hosts": ["<app>.example.com"], "answer": {"status": 200}, "zone": "<app>",
			"title": "Number <index>", "identity_providers": ["<app>"], "allow": [{"services": ["<app>"]},
			{"groups": ["temporary/<app>"], "hours": ["<app>"], "devices": ["<app>"]}]`},
	}...)

	for _, kind := range resource.Kinds() {
		if kind != "Settings" && !slices.ContainsFunc(blocks, func(b listBlock) bool { return b.kind == kind }) {
			t.Errorf("everyKind has no list block for the kind %s; add one", kind)
		}
	}
	return blocks
}

// writeLists writes the blocks for a list of applications.
func (tf *terraform) writeLists(blocks []listBlock, apps ...string) {
	tf.t.Helper()
	var all []string
	for _, b := range blocks {
		repeat, app := `"count": "${length(local.apps)}"`, "local.apps[count.index]"
		if b.forEach {
			repeat, app = `"for_each": "${toset(local.apps)}"`, "each.key"
		}

		var needs []string
		for address := range strings.FieldsSeq(b.needs) {
			needs = append(needs, strconv.Quote("iapmesh_"+address))
		}

		kind, name, _ := strings.Cut(b.address, ".")
		fields := strings.NewReplacer("<app>", "${"+app+"}", "<index>", "${index(local.apps, "+app+")}",
			"<ca>", "${local.ca["+app+"]}").Replace(b.fields)
		all = append(all, fmt.Sprintf(`{"iapmesh_%s": {%q: {%s, "depends_on": [%s], %s}}}`, kind, name, repeat,
			strings.Join(needs, ","), fields))
	}

	cas := map[string]string{}
	for _, app := range apps {
		cas[app] = deviceCAOf(app)
	}

	harness.WriteFile(tf.t, filepath.Join(tf.dir, "lists.tf.json"),
		fmt.Sprintf(`{"locals": {"apps": %s, "ca": %s}, "resource": [%s]}`, must.Get(json.Marshal(apps)),
			must.Get(json.Marshal(cas)), strings.Join(all, ",\n")))
}

// deviceCAOf derives a CA certificate from an application's name.
func deviceCAOf(app string) string {
	seed := sha256.Sum256([]byte(app))
	key := ed25519.NewKeyFromSeed(seed[:])
	cert := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: app}, IsCA: true,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1<<32, 0)}

	return certtest.SelfSignedWithKey(cert, key).PEM
}

// listMesh is a mesh of one control node, with a Terraform runner that is configured for it.
type listMesh struct {
	*harness.MixedMesh
	tf *terraform
}

func newListMesh(t *testing.T, program string) listMesh {
	t.Helper()
	m, _ := harness.StartControlNode(t, program)
	m.Run("apply", "-f", m.Write("settings.yaml", `{kind: Settings, name: mesh, issuer: "https://auth.example.com",
  sign_in_host: auth.example.com, device_url: "https://device.example.com"}`))

	tf := newTerraform(t, append(m.Env, "IAPMESH_PROFILE="+m.Profile))
	tf.write()
	return listMesh{m, tf}
}

// requireMatches checks, without using Terraform, that the mesh has exactly the resources that the blocks
// define for apps.
func (m listMesh) requireMatches(blocks []listBlock, apps ...string) {
	m.T.Helper()
	inForce, want := m.Run("get", "all", "-o", "json"), []string{"settings/mesh"}
	for _, b := range blocks {
		for i, app := range apps {
			if b.kind == "" {
				continue
			}

			fields := strings.NewReplacer("<app>", app, "<index>", strconv.Itoa(i), "\n", "", "\t", " ",
				`"<ca>"`, strconv.Quote(deviceCAOf(app))).Replace(b.fields)
			doc := must.Get(resource.Parse("list", fmt.Appendf(nil, `{"kind": %q, %s}`, b.kind, fields)))[0]
			want = append(want, strings.ToLower(doc.Ref().String()))
			if !strings.Contains(inForce, hex.EncodeToString(doc.Hash[:])) {
				m.T.Errorf("%s is missing from the mesh or differs from its definition in the Terraform files", doc.Ref())
			}
		}
	}

	got := slices.Sorted(strings.FieldsSeq(strings.ToLower(m.Run("get", "all", "-o", "name"))))
	slices.Sort(want)
	if diff := cmp.Diff(want, got); diff != "" {
		m.T.Fatalf("resources in the mesh differ (-want +got):\n%s", diff)
	}
}

// hasSecretsAndKeys checks that exactly the given applications have a secret and an active key. everyKind
// creates these, but they are not part of the mesh's configuration.
func (m listMesh) hasSecretsAndKeys(apps ...string) {
	m.T.Helper()
	for kind, pattern := range map[string]string{"secrets": `(app\d+)-secret`, "keys": `(app\d+)-key .*\bactive\b`} {
		out := m.Run("get", kind)
		var got []string
		for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(out, -1) {
			got = append(got, match[1])
		}

		slices.Sort(got)
		if !slices.Equal(got, slices.Sorted(slices.Values(apps))) {
			m.T.Fatalf("the mesh has %s for %v, want %v:\n%s", kind, got, apps, out)
		}
	}
}

func TestTerraformAppliesEditsToResourcesDeclaredWithCount(t *testing.T) {
	t.Parallel()
	m, blocks := newListMesh(t, harness.Binary(t)), routesWithPolicies()
	m.tf = m.tf.withFastStartup()

	for _, apps := range [][]string{{"legacy", "payroll", "wiki"}, {"payroll", "wiki"}, {"new", "wiki", "payroll"}} {
		m.tf.writeLists(blocks, apps...)
		m.tf.saysNothingOf("apply -auto-approve -parallelism=1", "would reject")
		m.requireMatches(blocks, apps...)
	}

	// A typo in the policies interrupts an edit. Terraform must not forget the route that it could not delete.
	misspelled := routesWithPolicies()
	misspelled[2].fields = forbidAdmin("<app>-named", `== Route::"<app>-typo"`)
	m.tf.writeLists(misspelled, "wiki", "payroll")
	m.tf.refuses("apply -auto-approve", "An old name was still in use")

	m.tf.writeLists(blocks, "wiki", "payroll")
	m.tf.run("apply -auto-approve", "The rename of Route/new-named is incomplete")
	m.requireMatches(blocks, "wiki", "payroll")
	m.tf.run("plan -detailed-exitcode", "No changes")
}

// TestReleaseAppliesRandomListEdits uses new seeds in each run, unless SEED (for example SEED='1 2')
// selects them. Even seeds run against a leader of the previous release.
func TestReleaseAppliesRandomListEdits(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform")
	withRandomSeeds(t, applyRandomEdits)
}

// listEdits are the possible edits to a list of applications. The list must have at least two elements.
var listEdits = []func(r *rand.Rand, apps []string, fresh string) []string{
	func(_ *rand.Rand, apps []string, _ string) []string { return apps[1:] },
	func(_ *rand.Rand, apps []string, fresh string) []string { return slices.Insert(apps, 0, fresh) },
	func(r *rand.Rand, apps []string, _ string) []string {
		i := r.IntN(len(apps))
		return slices.Delete(apps, i, i+1)
	},
	func(r *rand.Rand, apps []string, fresh string) []string {
		return slices.Insert(apps, r.IntN(len(apps)+1), fresh)
	},
	func(r *rand.Rand, apps []string, fresh string) []string {
		apps[r.IntN(len(apps))] = fresh
		return apps
	},
	func(r *rand.Rand, apps []string, _ string) []string {
		at := r.Perm(len(apps))
		apps[at[0]], apps[at[1]] = apps[at[1]], apps[at[0]]
		return apps
	},
	func(_ *rand.Rand, apps []string, _ string) []string {
		slices.Reverse(apps)
		return apps
	},
}

// onlyKeyNamesAreTaken reports whether all errors in the output are the documented failure for a list of
// keys: Terraform tried to issue a key before it revoked the old key of the same name. The next apply must
// then succeed.
func onlyKeyNamesAreTaken(out string) bool {
	out = strings.Join(strings.Fields(out), " ")
	taken := strings.Count(out, "also deletes or replaces that key, apply again")
	return taken > 0 && taken == strings.Count(out, "Error: ")
}

// deleteSecretsLeftBy deletes the leftover secrets that failed applies warned about. A secret is left over
// if an apply replaced it, but failed before it could remove the last reference to it. A secret that
// remains without this warning still fails the test.
func (m listMesh) deleteSecretsLeftBy(failedApplies, apps []string) {
	m.T.Helper()
	warning := regexp.MustCompile(`Secret ((app\d+)-secret) was still in use when it was replaced`)

	for _, match := range warning.FindAllStringSubmatch(strings.Join(failedApplies, "\n"), -1) {
		secret, app := match[1], match[2]
		if !slices.Contains(apps, app) && strings.Contains(m.Run("get", "secrets"), secret) {
			m.T.Logf("deleting the secret %s, which a failed apply left behind", secret)
			m.Run("delete", "secret", secret)
		}
	}
}

func applyRandomEdits(t *testing.T, program string, seed uint64) {
	m, blocks, r := newListMesh(t, program), everyKind(t), rand.New(rand.NewPCG(seed, 0))
	m.tf = m.tf.withFastStartup()

	apps, added := []string{"app1", "app2", "app3", "app4"}, 4
	edit := func(i int) {
		added++
		apps = listEdits[i](r, apps, fmt.Sprint("app", added))
	}

	apply := func(maxApplies int) {
		t.Helper()
		m.tf.writeLists(blocks, apps...)
		parallelism := fmt.Sprint("-parallelism=", []int{1, 10}[r.IntN(2)])
		var failedApplies []string
		for n := 1; ; n++ {
			out, err := m.tf.try("apply", "-auto-approve", parallelism)
			_, failure, _ := strings.Cut(out, "Error: ")
			t.Logf("%v %s, apply %d: %.80s", apps, parallelism, n, failure)
			if err == nil {
				break
			}
			if n >= maxApplies && (n > 1 || !onlyKeyNamesAreTaken(out)) {
				t.Fatalf("terraform apply failed on attempt %d of %d:\n%s", n, maxApplies, out)
			}
			failedApplies = append(failedApplies, out)
		}

		m.deleteSecretsLeftBy(failedApplies, apps)
		m.requireMatches(blocks, apps...)
		m.hasSecretsAndKeys(apps...)
		m.tf.run("plan -detailed-exitcode", "No changes")
	}

	apply(1)
	for _, i := range r.Perm(len(listEdits)) {
		edit(i)
		apply(1)
	}

	// Move some blocks to for_each. Terraform may now try to delete a resource that is in use before another
	// address has taken it over, and each such failure delays the blocks that depend on it.
	const retries = 20
	for i := range blocks {
		blocks[i].forEach = r.IntN(2) == 0
		t.Logf("%s: for_each is %t", blocks[i].address, blocks[i].forEach)
	}
	apply(retries)
	for range 2 {
		edit(r.IntN(len(listEdits)))
		apply(retries)
	}

	for i := range blocks {
		blocks[i].forEach = true
	}
	apply(retries)
	edit(r.IntN(len(listEdits)))
	apply(1)

	m.tf.saysNothingOf("destroy -auto-approve", "would reject")
	m.requireMatches(blocks)
	m.hasSecretsAndKeys()
}
