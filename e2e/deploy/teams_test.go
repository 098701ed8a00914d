package deploy_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

// teamResources defines the teams' Services and the zone blog. Its Policy names a region that appears only
// in the list of nodes, which editors cannot read.
const teamResources = `---
{kind: Service, name: shop, groups: [shop], tokens: [{issuer: %[1]q, ca: %[2]q, claims: {sub: shop}, admin_only: true}]}
---
{kind: Service, name: blog, groups: [blog], tokens: [{issuer: %[1]q, ca: %[2]q, claims: {sub: blog}, admin_only: true}]}
---
{kind: Service, name: reader}
---
{kind: Zone, name: blog, editors: {groups: [service/blog], hosts: ["*.blog.localhost"]}}
---
{kind: Route, name: home, hosts: [home.localhost], upstreams: [{url: "http://%[3]s", region: us}], allow: [{services: [reader]}]}
---
kind: Policy
name: only-eu
cedar: '@id("only-eu") forbid (principal, action, resource) unless { context.session.region == Region::"eu" };'
`

const teamModule = `terraform {
  required_providers {
    iapmesh = { source = "iapmesh/iapmesh" }
  }
}

resource "iapmesh_route" "web" {
  name   = "shop.web"
  zone   = "shop"
  hosts  = ["web.shop.localhost"]
  answer = { status = 200 }
  allow  = [{ services = ["reader"] }]
}
`

// teams is a fixture for a mesh in which the team "shop" uses Terraform, and the team "blog" uses the CLI.
type teams struct {
	t        *testing.T
	mesh     *harness.MixedMesh
	console  string
	platform *platformtest.Platform
}

// runner returns a shell that runs in the mesh's directory with the given profile. Its iapmesh command is
// the given program.
func (s teams) runner(program, profile string) *ciRunner {
	r, bin := &ciRunner{CommandLine: s.mesh.CommandLine}, s.t.TempDir()
	must.Do(s.t, os.Symlink(program, filepath.Join(bin, "iapmesh")))
	r.T, r.Env = s.t, append(slices.Clone(r.Env), "PATH="+bin+":"+os.Getenv("PATH"), "IAPMESH_PROFILE="+profile,
		"SSL_CERT_FILE="+filepath.Join(r.Dir, "console-ca.pem"))
	r.Profile = profile
	return r
}

func (s teams) signIn(program, team string) *ciRunner {
	r := s.runner(program, filepath.Join(s.t.TempDir(), "profile.json"))
	r.Env = append(r.Env, "TOKEN="+s.platform.Pod("iapmesh:admin@mesh.test", time.Now(),
		platformtest.Claims{"sub": team, "jti": rand.Text()}))
	r.shell(`echo "$TOKEN" | iapmesh admin login `+s.console+" --token-file - --service "+team, 0)
	return r
}

// writeBlog writes blog.yaml, with one route for each name.
func (s teams) writeBlog(title string, names ...string) string {
	var text strings.Builder
	for _, name := range names {
		fmt.Fprintf(&text, "---\n{kind: Route, name: blog.%s, zone: blog, hosts: [%[1]s.blog.localhost], title: %s, "+
			"answer: {status: 200}, allow: [{services: [reader]}]}\n", name, title)
	}
	return s.mesh.Write("blog.yaml", text.String())
}

// run runs the whole scenario of delegated zones. ownerTF is a Terraform runner that is signed in as an
// owner.
func (s teams) run(ownerTF *terraform) {
	t, program := s.t, harness.Binary(s.t)
	owner := s.runner(program, s.mesh.Profile)

	t.Log("an owner delegates one zone from a file, and one with the provider's example")
	s.mesh.Write("teams.yaml", fmt.Sprintf(teamResources, s.platform.URL, s.platform.CA, harness.FreeAddress(t)))
	s.mesh.Write("old.yaml", ciRoute("old"))
	owner.shell("iapmesh apply -f teams.yaml -f old.yaml", 0)
	example := ownerTF.addExamples("resource-editors.tf")[0]
	harness.WriteFile(t, example, strings.NewReplacer("okta/shop-leads", "service/shop", `["okta"]`, "null",
		"example.com", "localhost", "eu-west", "eu").Replace(string(must.Get(os.ReadFile(example)))))
	ownerTF.run("apply -auto-approve", "1 added")

	blog, shop := s.signIn(program, "blog"), newTerraform(t, s.signIn(program, "shop").Env)
	module := filepath.Join(shop.dir, "main.tf")
	harness.WriteFile(t, module, teamModule)
	shop.run("init")

	s.editWithCLI(owner, blog)
	s.pruneWhileTeamsApply(owner, blog, shop)

	t.Log("an editor renames a route, and the plan shows a refusal")
	harness.ReplaceInFile(t, module, `"shop.web"`, `"shop.www"`)
	shop.appliesWithoutWarning("1 changed")
	harness.ReplaceInFile(t, module, "web.shop.localhost", "web.blog.localhost")
	shop.refuses("apply -auto-approve", "The leader would reject", "*.shop.localhost")

	s.requireRefusalsOnlyFor("service/shop", "web.blog.localhost")

	t.Run("released clients", func(t *testing.T) {
		s.t, shop.t = t, t
		s.useReleasedClients(shop)
	})

	t.Log("an empty list suspends the editors")
	harness.ReplaceInFile(t, example, `["service/shop"]`, "[]")
	ownerTF.run("apply -auto-approve", "1 changed")
	ownerTF.run("plan -detailed-exitcode")
}

// requireRefusalsOnlyFor checks that caller was refused at least once, and that every refusal concerns the
// given host, so that normal use causes none. The mesh has no aggregator, but its node logs each refusal
// that it records.
func (s teams) requireRefusalsOnlyFor(caller, host string) {
	s.t.Helper()
	var refusals []string
	harness.Eventually(s.t, harness.DoneWithin, "the node logs the refusal", func() error {
		refusals = slices.DeleteFunc(strings.Split(s.mesh.Named("ctl").Out.String(), "\n"), func(line string) bool {
			return !strings.Contains(line, "refused an administrator's API call") || !strings.Contains(line, "by="+caller)
		})
		if len(refusals) == 0 {
			return errors.New("there is none")
		}
		return nil
	})

	for _, line := range refusals {
		if !strings.Contains(line, host) {
			s.t.Errorf("a refusal that does not concern the host %s was recorded, want none in normal use: %s", host, line)
		}
	}
}

func (s teams) editWithCLI(owner, blog *ciRunner) {
	const apply = "iapmesh apply -f blog.yaml --refuse-reverts --prune-applied --yes --wait"
	runWithoutWarning := func(script string, want ...string) {
		s.t.Helper()
		if out := blog.shell(script, 0, want...); strings.Contains(out, "warning") || strings.Contains(out, "keeps") {
			s.t.Errorf("%s: want no warning, and nothing about other resources:\n%s", script, out)
		}
	}

	s.t.Log("an editor manages the zone's routes with the CLI")
	s.writeBlog("First", "a", "b", "c")
	runWithoutWarning("iapmesh diff -f blog.yaml", "+name: blog.a", "editors cannot list users")
	runWithoutWarning(apply, "Route/blog.a", "in force on")
	runWithoutWarning("iapmesh get routes", "a.blog.localhost", "reader", "unknown")
	runWithoutWarning("iapmesh describe route blog.a; iapmesh delete route blog.c --wait", "reader", "deleted Route/blog.c")
	deletion := regexp.MustCompile(`(?m)^\d+\.\d+`).FindString(blog.shell("iapmesh history", 0, "service/blog"))
	blog.shell("iapmesh undo "+deletion+" --yes --reason mistake", 0, "undoes revision")
	blog.shell("iapmesh diff -f blog.yaml --strict", 1, "--strict requires the role viewer")
	blog.shell("iapmesh apply -f blog.yaml --prune --yes", 1, "--prune requires the role owner")

	s.writeBlog("First", "a", "c")
	runWithoutWarning(apply, "deletes 1 resource", "Route/blog.b")
	owner.shell("sed s/First/Theirs/ blog.yaml | iapmesh apply -f - --reason urgent", 0)
	blog.shell(apply, 1, "urgent", "--allow-revert")
}

const ownerPrune = "iapmesh apply -f mesh.yaml -f teams.yaml --prune --yes"

func (s teams) pruneWhileTeamsApply(owner, blog *ciRunner, shop *terraform) {
	s.t.Log("two teams apply while an owner prunes")
	var wg sync.WaitGroup
	pruned := make(chan struct{})
	defer wg.Wait()
	defer close(pruned)

	wg.Go(func() { shop.appliesWithoutWarning("1 added") })
	wg.Go(func() {
		for i := 0; ; i++ {
			if _, err := blog.Try("apply", "-f", s.writeBlog(fmt.Sprint("v", i), "a", "c")); err != nil {
				s.t.Errorf("apply by the blog team while the owner prunes: %v", err)
			}
			select {
			case <-pruned:
				return
			default:
			}
		}
	})

	for range 3 {
		owner.shell("iapmesh apply -f old.yaml; "+ownerPrune, 0, "keeps 2 routes in Zone/blog", "deletes 1 resource")
	}
}

func (s teams) useReleasedClients(shop *terraform) {
	program := harness.Released(s.t)
	s.writeBlog("Released", "a", "d")
	s.signIn(program, "blog").shell("iapmesh apply -f blog.yaml --wait; iapmesh delete route blog.c", 0, "Route/blog.d")

	released := shop.released(program)
	harness.WriteFile(s.t, filepath.Join(shop.dir, "main.tf"), teamModule)
	released.run("apply -auto-approve", "1 changed")
	released.run("apply -auto-approve -replace=iapmesh_route.web", "1 added, 0 changed, 1 destroyed")

	owner := s.runner(program, s.mesh.Profile)
	owner.shell(ownerPrune, 0, "keeps 2 routes in Zone/blog")
	owner.shell("iapmesh access --route home; iapmesh get all", 0, "blog.a", "blog.d", "shop.web")
}

func (tf *terraform) appliesWithoutWarning(want string) {
	tf.t.Helper()
	if out, err := tf.try("apply", "-auto-approve"); err != nil || !strings.Contains(out, want) || strings.Contains(out, "Warning") {
		tf.t.Errorf("terraform apply: %v; want %q and no warning:\n%s", err, want, out)
	}
}

// followTeamsGuide runs the examples and the workflow in docs/teams.md, and checks the output that it shows.
func (r *ciRunner) followTeamsGuide(commit string) {
	write := func(name string, texts ...string) {
		must.Do(r.T, os.WriteFile(filepath.Join(r.Dir, name), []byte(strings.Join(texts, "---\n")), 0o600))
	}
	provider := fmt.Sprintf("{kind: IdentityProvider, name: okta, oidc: {issuer: %q, client_id: mesh}}\n", r.platform.URL)
	write("zone.yaml", provider, r.blocks("kind: Zone")[0], r.blocks("kind: Policy")[0])
	r.shell("iapmesh apply -f zone.yaml", 0)

	job, route := r.githubJob("shop-ci", "push"), r.blocks("kind: Route")[0]
	job.claims["repository_id"] = "4712"
	created, _, _ := strings.Cut(r.blocks("create")[0], "\n")
	write("routes.yaml", route)
	r.shell("iapmesh validate -f routes.yaml", 0)
	r.run(job, commit, 0, created)

	write("routes.yaml", strings.Replace(route, "web.shop.example.com", "web.example.com", 1))
	r.run(job, commit, 1, r.blocks("Route/shop.web")[0])
}
