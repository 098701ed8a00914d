package main

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

const (
	keptRoute = "---\nkind: Route\nname: kept\nhosts: [kept.localhost]\nanswer: {status: 200}\n"
	oldPermit = "---\nkind: Policy\nname: old-rule\ncedar: '@id(\"old\") permit (principal, action, " +
		"resource == Route::\"kept\");'\n"
	oldForbid = "---\nkind: Policy\nname: guard\ncedar: '@id(\"guard\") forbid (principal is Anonymous, action, " +
		"resource == Route::\"kept\");'\n"
)

func TestApplyDiffAndDeleteWarnWhenRouteIsExposed(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	mesh.In("eu-west").Stop()
	mesh.CertifyHosts("kept.localhost", nodetest.EchoHost, nodetest.SignInHost)
	mesh.In("eu-west").Start()
	mesh.In("eu-west").AwaitReport()

	line := newCommandLine(t, mesh)
	line.expectOutput(0, "", keptRoute+oldPermit+oldForbid, "apply", "-f", "-")
	for _, command := range [][]string{{"diff", "--requests", "0"}, {"apply"}} {
		line.expectOutput(0, "warning: Policy/old-rule is not in the files", keptRoute, append(command, "-f", "-")...)
	}

	line.expectOutput(0, "warning: Route/kept becomes public", "", "delete", "policy", "guard",
		"--allow-public", "kept")
	line.expectOutput(0, "", keptRoute, "apply", "-f", "-", "--delete", "policy/old-rule")
	line.expectOutput(0, "warning: Route/kept becomes public", keptRoute+"allow: [{anyone: true}]", "apply", "-f", "-")
	line.expectOutput(0, "", keptRoute+"allow: [{anyone: true}]", "apply", "-f", "-")

	line.expectOutput(0, "", "{kind: Service, name: bot}", "apply", "-f", "-")
	line.expectOutput(0, "nightly", "", "issue", "key", "--name", "nightly", "--service", "bot", "--routes", "kept",
		"--key-out", filepath.Join(t.TempDir(), "key"))
	line.expectOutput(0, "This affects key nightly", "", "delete", "route", "kept")

	const ssh = "kind: Route\nname: shell\nhosts: [shell.localhost]\nssh: {accounts: [root]}\nallow: [{anyone: true}]\n" +
		"upstreams: [{url: 'ssh://127.0.0.1:9', region: eu-west, host_key: " +
		"'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw'}]"
	line.expectOutput(1, "Route/shell: allow[0]: anyone could log in", ssh, "apply", "-f", "-")
}

func TestPruneListsDeletionsAndRequiresConfirmation(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	files := mesh.Configuration() + "\n" + keptRoute + oldPermit
	line.expectOutput(0, "create", files+oldForbid, "apply", "-f", "-")

	err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConfigServiceClient(conn).Apply(ctx, &iapmeshv1.ApplyRequest{Resources: []*iapmeshv1.Resource{
			{Kind: "Zone", Name: "theirs", Spec: []byte(`{"kind":"Zone","name":"theirs"}`), Source: "terraform"},
			{Kind: "Zone", Name: "adopted", Spec: []byte(`{"kind":"Zone","name":"adopted"}`), Source: "mesh.yaml:1"},
		}, Owners: map[string]string{"Zone/adopted": "state"}}, o...)
		return err
	})

	folder := t.TempDir()
	for name, text := range map[string]string{"mesh.yaml": files, "guard.yaml.txt": oldForbid} {
		if err == nil {
			err = os.WriteFile(filepath.Join(folder, name), []byte(text), 0o600)
		}
	}
	if err != nil {
		t.Fatal(err)
	}

	prune := []string{"apply", "-f", "-", "--prune", "--allow-public", "kept"}
	confirmed := append(prune, "--yes")
	line.expectOutput(1, "-name: guard", files, "diff", "-f", "-", "--prune", "--requests", "0")
	line.expectOutput(1, "add --allow-public kept", files, "apply", "-f", "-", "--prune", "--yes")
	for _, want := range []string{"--prune deletes 1 resource:\n  Policy/guard", "Route/kept becomes public",
		"Policy/guard has a forbid", "anyone, without a sign-in", "rerun the command with --yes"} {
		line.expectOutput(1, want, files, prune...)
	}

	line.expectOutput(2, "can only be used with --prune", files, "apply", "-f", "-", "--yes")
	line.expectOutput(1, "standard input", "# nothing\n", confirmed...)
	line.expectOutput(1, "the files have no Settings", keptRoute, confirmed...)
	settings, _ := line.run("get", "settings", "-o", "yaml")
	line.expectOutput(1, "the files have no Route", settings, confirmed...)
	line.expectOutput(1, "guard.yaml.txt was skipped", "", "apply", "-f", folder, "--prune", "--yes")
	line.expectOutput(0, "unchanged", "", "apply", "-f", folder, "-f", filepath.Join(folder, "guard.yaml.txt"), "--prune")
	line.expectOutput(0, "guard", "", "get", "policy", "guard")

	line.expectOutput(0, "delete  Policy/guard", files, confirmed...)
	line.expectOutput(1, "guard", "", "get", "policy", "guard")
	line.expectOutput(0, "Zone/theirs because", files, prune...) // nothing to confirm

	var many strings.Builder
	for i := range 10 { // from 10 routes on, a script may not prune more routes than its files contain
		many.WriteString(strings.ReplaceAll(keptRoute, "kept", "r"+strconv.Itoa(i)))
	}
	mesh.Apply(many.String())
	line.expectOutput(1, "10 routes, more than the files contain", files, confirmed...)

	applied := []string{"apply", "-f", "-", "--prune-applied", "--yes"}
	line.expectOutput(1, "10 routes, more than the files contain", files, applied...)
	line.expectOutput(1, "the files have no Settings", keptRoute, applied...)
	line.expectOutput(0, "keeps Zone/adopted, Zone/theirs because they are managed by Terraform",
		files+many.String(), applied...)
	line.expectOutput(2, "no such Service", files, "diff", "-f", "-", "--prune-applied", "--applied-by", "service/typo")
	line.expectOutput(2, "cannot be combined", files, append(applied, "--prune")...)
}

func TestPruneRespectsHandoverToTerraform(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	rest := mesh.Configuration() + "\n" + strings.ReplaceAll(keptRoute, "kept", "other")
	apply := []string{"apply", "-f", "-"}
	line.expectOutput(0, "create", rest+keptRoute+oldForbid, apply...)

	// Terraform claims an import by applying the stored version with an owner.
	err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		api := iapmeshv1.NewConfigServiceClient(conn)
		stored, err := api.GetResources(ctx, &iapmeshv1.GetResourcesRequest{Kind: "Route", Name: "kept"}, o...)
		if err == nil {
			_, err = api.Apply(ctx, &iapmeshv1.ApplyRequest{Resources: stored.Resources, Base: stored.Hashes,
				Owners: map[string]string{"Route/kept": "state"}}, o...)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	line.expectOutput(0, "warning: Route/kept: managed by Terraform", keptRoute, apply...)
	line.expectOutput(0, "", keptRoute, apply...)
	line.expectOutput(0, "warning: Route/kept: managed by Terraform", keptRoute+"title: Edited\n", apply...)

	keepsBoth := func() {
		t.Helper()
		for _, flag := range []string{"--prune", "--prune-applied"} {
			for _, want := range []string{"Route/kept because it is now managed", "keeps Policy/guard"} {
				line.expectOutput(0, want, rest, append(apply, flag, "--yes")...)
			}
		}
		line.expectOutput(0, "guard", "", "get", "policy", "guard")
	}
	keepsBoth()

	t.Log("a restore erases the owner")
	mesh.Restore(mesh.Save("imported"))
	mesh.Confirm()
	keepsBoth()

	t.Log("under a new name, the route belongs to the files again")
	renamed := strings.Replace(keptRoute, "name: kept", "name: mine", 1) +
		strings.Replace(oldForbid, "kept", "mine", 1)
	line.expectOutput(0, "Route/mine", rest+renamed, append(apply, "--delete", "route/kept")...)
	line.expectOutput(0, "deletes 2 resources", rest, append(apply, "--prune-applied", "--yes")...)
}
