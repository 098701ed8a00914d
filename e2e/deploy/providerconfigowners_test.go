package deploy_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// otherState returns a copy of the Terraform runner that has a new directory, and therefore an empty state.
func (tf *terraform) otherState() *terraform {
	other := *tf
	other.dir = tf.t.TempDir()
	return &other
}

// expectNoCommits checks that steps neither changes nor deletes a resource.
func (m listMesh) expectNoCommits(steps func()) {
	m.T.Helper()
	if n := commitsOf(&m.CommandLine, steps); n != 0 {
		m.T.Errorf("the configuration changed %d times, want no changes; history:\n%s", n, m.Run("history"))
	}
}

func TestTerraformConfigDeletesOnlyWhatItOwns(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	tf, other := m.tf, m.tf.otherState()
	shop, forbid, wiki := routeDocument("shop"), forbidDocument("shop"), routeDocument("wiki")
	m.Run("apply", "-f", m.Write("theirs.yaml", "{kind: Service, name: theirs, groups: [a]}"))

	t.Log("an iapmesh_config does not overwrite another writer's resource")
	tf.write(configBlock("main", shop, serviceDocument("theirs")))
	tf.refuses("plan", "already has a different Service/theirs", "terraform import ADDRESS main:Service/theirs")
	tf.write(configBlock("main", shop, forbid, wiki, serviceDocument("ci")))
	tf.run("apply -auto-approve")

	t.Log("another Terraform state cannot reuse the name of the iapmesh_config")
	other.write(configBlock("main", serviceDocument("new")))
	other.refuses("plan", `already has an iapmesh_config named "main"`)

	t.Log("a plan announces a takeover, but does not take ownership yet")
	other.write(configBlock("other", shop))
	other.run("plan", "takes over existing resources", `From the iapmesh_config named "main": Route/shop`)
	tf.warnsOnlyOfAccess("plan -detailed-exitcode")

	t.Log("after the takeover, the route keeps its forbid policy, and the former owner does not take the route back")
	tf.run("plan -destroy -out=old")
	other.run("apply -auto-approve")
	tf.refuses("apply old", "Route/shop stays in the mesh", "would lose the forbid in Policy/shop-admin")
	tf.run("plan -detailed-exitcode", `Now managed by the iapmesh_config named "other": Route/shop`)
	tf.write(configBlock("main", routeDocument("shop", `title = "Mine"`), forbid))
	tf.refuses("plan", "would overwrite Route/shop")
	tf.write(configBlock("main", wiki))
	tf.refuses("plan", "would lose the forbid in Policy/shop-admin")

	t.Log("destroy keeps resources that another writer has taken over or recreated under the same name")
	other.write(configBlock("other", shop, forbid))
	other.run("apply -auto-approve")
	m.Run("delete", "service", "ci")
	m.Run("apply", "-f", m.Write("ci.yaml", "{kind: Service, name: ci, groups: [b]}"))
	tf.run("destroy -auto-approve", "Some resources stay in the mesh", "Policy/shop-admin, Route/shop", "Service/ci")
	m.requireResources("route/shop", "policy/shop-admin", "service/ci", "service/theirs")

	t.Log("an import takes over a resource that differs, during the apply")
	tf.write(configBlock("main", serviceDocument("theirs"), shop, forbid),
		"import {\nto = iapmesh_config.main\nid = \"main:service/theirs,Route/shop,Service/ci\"\n}")
	tf.run("plan", "1 to import", `- groups = [ - "a", ]`, "takes over existing resources")
	other.warnsOnlyOfAccess("plan -detailed-exitcode")

	tf.run("apply -auto-approve")
	other.run("destroy -auto-approve")
	m.requireResources("route/shop", "policy/shop-admin", "service/ci", "service/theirs")
	tf.run("destroy -auto-approve")
	m.requireResources("service/ci")
}

func TestTerraformConfigKeepsItsResourcesWhenReplaced(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	tf, shop, forbid, wiki := m.tf, routeDocument("shop"), forbidDocument("shop"), routeDocument("wiki")
	main := configBlock("main", shop, forbid, wiki)
	tf.write(main)

	tf.run("apply -auto-approve")

	m.expectNoCommits(func() {
		tf.warnsOnlyOfAccess("apply -auto-approve -replace=iapmesh_config.main", "1 added, 0 changed, 1 destroyed")

		tf.write(strings.Replace(main, "documents", "lifecycle { create_before_destroy = true }\ndocuments", 1))
		tf.run("apply -auto-approve -replace=iapmesh_config.main", "1 added, 0 changed, 1 destroyed")

		tf.write(strings.Replace(main, `"main" {`, `"renamed" {`, 1))
		tf.refuses("apply -auto-approve", "deletes what another one keeps", "moved block")

		tf.write(strings.Replace(main, `name = "main"`, `name = "a-name-that-does-not-fit-an-owner-id"`, 1))
		tf.warnsOnlyOfAccess("apply -auto-approve", "1 changed")
	})

	t.Log("the replacement of a tainted resource applies an edit")
	tf.run("taint iapmesh_config.main")
	tf.write(configBlock("main", shop, forbid, serviceDocument("ci")))
	tf.run("apply -auto-approve", "1 added, 0 changed, 1 destroyed")
	m.requireResources("route/shop", "policy/shop-admin", "service/ci")

	t.Log("documents move to another iapmesh_config in two applies")
	m.expectNoCommits(func() {
		moved := []string{configBlock("main", serviceDocument("ci")), configBlock("shop", shop, forbid)}
		tf.write(moved...)
		tf.refuses("apply -auto-approve", "deletes what another one keeps", "add them to the new iapmesh_config")
		tf.run("apply -auto-approve -target=iapmesh_config.shop", "takes over existing resources")
		tf.run("apply -auto-approve", "Some resources stay in the mesh")
		tf.warnsOnlyOfAccess("plan -detailed-exitcode")
	})

	tf.run("destroy -auto-approve")
	m.requireResources()
}

func TestTerraformConfigRecoversFromInterruptions(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	tf, state := m.tf, filepath.Join(m.tf.dir, "terraform.tfstate")

	t.Log("the connection breaks between the commit and the response")
	var broken atomic.Bool
	tf.write(configBlock("main", serviceDocument("a")))
	tf.as(m.profileThroughRelay(func() bool {
		if broken.Load() {
			return false
		}
		_, err := m.Try("get", "service", "a")
		return err == nil && broken.CompareAndSwap(false, true)
	})).run("apply -auto-approve", "1 added")
	if !broken.Load() {
		t.Error("the relay never cut the connection, want one cut after the commit")
	}

	t.Log("Terraform is interrupted before it saves an update to its state")
	before := string(must.Get(os.ReadFile(state)))
	tf.write(configBlock("main", serviceDocument("b"), serviceDocument("c")))
	tf.run("apply -auto-approve")

	harness.WriteFile(t, state, before)
	tf.run("apply -auto-approve -refresh=false")

	harness.WriteFile(t, state, before)
	tf.write(configBlock("main", serviceDocument("b"), serviceDocument("d")))
	tf.run("apply -auto-approve", `- "Service/c"`)
	m.requireResources("service/b", "service/d")

	t.Log("Terraform is interrupted before it saves the creation to its state")
	must.Do(t, os.Remove(state))
	tf.run("apply -auto-approve", "1 added")

	must.Do(t, os.Remove(state))
	tf.write(configBlock("main", serviceDocument("b")))
	tf.refuses("plan", "terraform import ADDRESS main")
	tf.run("import iapmesh_config.main main")
	tf.run("apply -auto-approve", `- "Service/d"`)
	m.requireResources("service/b")
}

// TestReleaseConfigTracksUnconfirmedCreateAfterLeaderFreezes freezes the leader after it has committed a creation, and waits
// until the provider gives up. The next apply must still own the created resources.
func TestReleaseConfigTracksUnconfirmedCreateAfterLeaderFreezes(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform")
	m := newConfigMesh(t, harness.Binary(t))

	m.tf.write(configBlock("main", serviceDocument("a"), serviceDocument("b")))
	var frozen atomic.Bool
	node := m.Nodes[0].Cmd.Process
	m.tf.as(m.profileThroughRelay(func() bool {
		if !frozen.Load() {
			_, err := m.Try("get", "service", "a")
			frozen.Store(err == nil && node.Signal(syscall.SIGSTOP) == nil)
		}
		return frozen.Load()
	})).refuses("apply -auto-approve", "either the whole change or none of it")
	must.Do(t, node.Signal(syscall.SIGCONT))

	m.tf.write(configBlock("main", serviceDocument("b"), serviceDocument("c")))
	m.tf.run("apply -auto-approve")
	m.requireResources("service/b", "service/c")
}

// profileThroughRelay returns a profile whose connections pass through a relay. The relay calls cut before
// it forwards data to the client, and closes the connection instead if cut returns true.
func (m listMesh) profileThroughRelay(cut func() bool) string {
	listener := must.Get(new(net.ListenConfig).Listen(m.T.Context(), "tcp", "127.0.0.1:0"))
	var wg sync.WaitGroup
	m.T.Cleanup(func() {
		listener.Close()
		wg.Wait()
	})

	relay := func(client net.Conn) {
		defer client.Close()
		node, err := new(net.Dialer).DialContext(m.T.Context(), "tcp", m.Nodes[0].API)
		if err != nil {
			return
		}
		wg.Go(func() {
			_, _ = io.Copy(node, client)
			node.Close()
		})

		for buf := make([]byte, 64<<10); ; {
			n, err := node.Read(buf)
			if err != nil || cut() {
				return
			}
			_, _ = client.Write(buf[:n])
		}
	}
	wg.Go(func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			wg.Go(func() { relay(client) })
		}
	})

	var p profile.Profile
	must.Do(m.T, json.Unmarshal(must.Get(os.ReadFile(m.Profile)), &p))
	p.ControlNodes, p.Learned = []string{listener.Addr().String()}, nil
	return m.Write("relayed.json", string(must.Get(json.Marshal(p))))
}

// TestTerraformMigratesIndividualResourcesToConfigResource follows the manual's migration from individual Terraform resources to
// iapmesh_config, while requests arrive. The migration starts from a state written with the previous
// release.
func TestTerraformMigratesIndividualResourcesToConfigResource(t *testing.T) {
	t.Parallel()
	released := harness.Released(t)
	for name, programs := range map[string]struct{ mesh, provider string }{
		"released provider": {harness.Binary(t), released},
		"released leader":   {released, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newGuardedPaths(t, harness.StartMeshOf(t, programs.mesh))
			old := g.tf
			if programs.provider != "" {
				old = g.tf.released(programs.provider)
			}
			migrateToConfig(t, g, old)
		})
	}
}

func migrateToConfig(t *testing.T, g guardedPaths, old *terraform) {
	const host = "app.localhost"
	tf := g.tf.withFastStartup()
	policy := strings.NewReplacer(`"name":`, "name =", `, "cedar":`, "\ncedar =").Replace(
		forbidAdmin("app-admin", `in Zone::"app"`))
	route := fmt.Sprintf("name = \"app\"\nhosts = [%q]\nzone = \"app\"\nanswer = { status = 200 }\n"+
		"timeout = \"60s\"\nallow = [{ anyone = true }]", host)

	old.write(block("zone", "app", `name = "app"`),
		block("policy", "app", policy, `depends_on = [iapmesh_zone.app]`),
		block("route", "app", `for_each = toset(["app"])`, route, `depends_on = [iapmesh_policy.app]`))
	old.run("apply -auto-approve", "3 added")

	visitor, region := g.Person("ana"), g.In("eu-west")
	serves := func() error {
		for path, want := range map[string]bool{"/": true, "/admin": false} {
			if a, err := visitor.Tries(region, host, path); err != nil || (a.Status == http.StatusOK) != want {
				return fmt.Errorf("%s: status %d, error %w", path, a.Status, err)
			}
		}
		return nil
	}
	harness.Eventually(t, harness.DoneWithin, "the route serves", serves)

	config := configBlock("main", `{ kind = "Zone", name = "app" }`, "{\nkind = \"Policy\"\n"+policy+"\n}",
		"{\nkind = \"Route\"\n"+route+"\n}")
	var removed string
	for _, kind := range []string{"zone", "policy", "route"} {
		removed += fmt.Sprintf("removed {\nfrom = iapmesh_%s.app\nlifecycle { destroy = false }\n}\n", kind)
	}

	holdsThroughout(t, serves, func() {
		tf.write(config)
		out, _ := tf.try("plan") // an error or a warning, depending on what Terraform plans first
		tf.checkOutput("plan", out, []string{"removed block with destroy = false"})

		tf.write(config, removed)
		if n := commitsOf(&g.CommandLine, func() {
			tf.run("apply -auto-approve", "1 added, 0 changed, 0 destroyed",
				"From another Terraform resource: Policy/app-admin, Route/app, Zone/app")
		}); n != 0 {
			t.Errorf("the migration changed the configuration %d times, want no changes", n)
		}

		tf.write(config)
		tf.warnsOnlyOfAccess("plan -detailed-exitcode", "No changes")
	})

	tf.run("destroy -auto-approve")
	harness.Says(&g.CommandLine, true, `no zone "app"`, "get", "zone", "app")
}

// holdsThroughout calls check in a loop while steps run, and at least once.
func holdsThroughout(t *testing.T, check func() error, steps func()) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error)
	go func() {
		err := check()
		harness.Every(ctx, probeInterval, func() {
			if err == nil {
				err = check()
			}
		})
		done <- err
	}()

	defer func() {
		stop()
		if err := <-done; err != nil {
			t.Errorf("a check that must hold throughout the change failed: %v", err)
		}
	}()
	steps()
}
