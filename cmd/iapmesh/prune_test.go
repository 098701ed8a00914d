package main

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	keptRoute = "---\nkind: Route\nname: kept\nhosts: [kept.localhost]\nanswer: {status: 200}\n"
	oldPermit = "---\nkind: Policy\nname: old-rule\ncedar: '@id(\"old\") permit (principal, action, " +
		"resource == Route::\"kept\");'\n"
	oldForbid = "---\nkind: Policy\nname: guard\ncedar: '@id(\"guard\") forbid (principal is Anonymous, action, " +
		"resource == Route::\"kept\");'\n"
)

func TestApplyDiffAndDeleteSayWhatOpensARoute(t *testing.T) {
	t.Parallel()
	line := newCommandLine(t, nodetest.Start(t, "eu-west"))
	line.says(0, "", keptRoute+oldPermit+oldForbid, "apply", "-f", "-")
	for _, command := range [][]string{{"diff", "--requests", "0"}, {"apply"}} {
		line.says(0, "warning: Policy/old-rule is not in the files", keptRoute, append(command, "-f", "-")...)
	}
	line.says(0, "warning: Route/kept becomes public", "", "delete", "policy", "guard")
	line.says(0, "", keptRoute, "apply", "-f", "-", "--delete", "policy/old-rule")
	line.says(0, "warning: Route/kept becomes public", keptRoute+"allow: [{anyone: true}]", "apply", "-f", "-")
	line.says(0, "", keptRoute+"allow: [{anyone: true}]", "apply", "-f", "-")

	const ssh = "kind: Route\nname: shell\nhosts: [shell.localhost]\nssh: {accounts: [root]}\nallow: [{anyone: true}]\n" +
		"upstreams: [{url: 'ssh://127.0.0.1:9', region: eu-west, host_key: " +
		"'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw'}]"
	line.says(0, "shell#0 allows anyone to log in", ssh, "apply", "-f", "-")
	line.eventually([]string{"shell#0 allows anyone to log in"}, "status")
}

func TestPruneShowsWhatItDeletesAndNeedsAConfirmation(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	files := mesh.Configuration() + "\n" + keptRoute + oldPermit
	line.says(0, "create", files+oldForbid, "apply", "-f", "-")
	err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConfigServiceClient(conn).Apply(ctx, &iapmeshv1.ApplyRequest{Resources: []*iapmeshv1.Resource{
			{Kind: "Zone", Name: "theirs", Spec: []byte(`{"kind":"Zone","name":"theirs"}`), Source: terraformSource}}}, o...)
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

	prune := []string{"apply", "-f", "-", "--prune"}
	confirmed := []string{"apply", "-f", "-", "--prune", "--yes"}
	line.says(0, "-name: guard", files, "diff", "-f", "-", "--prune", "--requests", "0")
	for _, want := range []string{"--prune deletes 1 resource:\n  Policy/guard", "Route/kept becomes public",
		"Policy/guard has a forbid", "anyone, without a sign-in", "repeat the command with --yes"} {
		line.says(1, want, files, prune...)
	}
	line.says(2, "only with --prune", files, "apply", "-f", "-", "--yes")
	line.says(1, "standard input", "# nothing\n", confirmed...)
	line.says(1, "the files have no Settings", keptRoute, confirmed...)
	settings, _ := line.run("get", "settings", "-o", "yaml")
	line.says(1, "the files have no Route", settings, confirmed...)
	line.says(1, "guard.yaml.txt was skipped", "", "apply", "-f", folder, "--prune", "--yes")
	line.says(0, "unchanged", "", "apply", "-f", folder, "-f", filepath.Join(folder, "guard.yaml.txt"), "--prune")
	line.says(0, "guard", "", "get", "policy", "guard")

	line.says(0, "delete  Policy/guard", files, confirmed...)
	line.says(1, "guard", "", "get", "policy", "guard")
	line.says(0, "keeps Zone/theirs", files, prune...) // nothing to confirm

	var many strings.Builder
	for i := range manyRoutes {
		many.WriteString(strings.ReplaceAll(keptRoute, "kept", "r"+strconv.Itoa(i)))
	}
	mesh.Apply(many.String())
	line.says(1, "10 routes, more than the files have", files, confirmed...)
}

func TestPruneChangesNothingAfterANoOrAConcurrentEdit(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	mesh.Apply(keptRoute + oldPermit)
	prune := func(answer, meanwhile string) error {
		var out strings.Builder
		c := &cli{stdin: strings.NewReader(mesh.Configuration() + "\n" + keptRoute + "title: New\n"), stdout: &out,
			stderr: &out, profileRef: line.profile, output: "table", timeout: patience}
		defer func() { c.client.Close() }()
		_, err := runApply(t.Context(), c, &applyRun{files: []string{"-"}, prune: true, req: &iapmeshv1.ApplyRequest{}},
			func(string, bool) (string, error) {
				if meanwhile != "" {
					mesh.Apply(meanwhile)
				}
				return answer, nil
			})
		if err != nil && strings.Contains(c.remedy(nil, err), "bug") {
			t.Errorf("answer %q: %v is called a bug", answer, err)
		}
		return err
	}
	for _, c := range []struct{ answer, meanwhile, want string }{
		{"", "", "nothing was changed"},
		{"no", "", "nothing was changed"},
		{"yes", strings.Replace(oldPermit, "permit", "forbid", 1), "Policy/old-rule: somebody changed it"},
		{"yes", keptRoute + "title: Theirs\n", "Route/kept: somebody changed it"},
	} {
		if err := prune(c.answer, c.meanwhile); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v", c, err)
		}
		line.says(0, "old-rule", "", "get", "policy", "old-rule")
	}
	if err := prune("yes", ""); err != nil {
		t.Fatal(err)
	}
	line.says(1, "old-rule", "", "get", "policy", "old-rule")
	line.says(0, "title: New", "", "get", "route", "kept", "-o", "yaml")
}

func TestANoToAFeatureIsNoBug(t *testing.T) {
	t.Parallel()
	line := newCommandLine(t, nodetest.Start(t, "eu-west"))
	var out strings.Builder
	c := &cli{stdout: &out, stderr: &out, profileRef: line.profile, output: "table", timeout: patience}
	defer func() { c.client.Close() }()
	err := confirmFeature(t.Context(), c, "new", func(string, bool) (string, error) { return "n", nil })
	if err == nil || !strings.Contains(err.Error(), "nothing was changed") || c.remedy(nil, err) != "" {
		t.Errorf("%v: %s", err, c.remedy(nil, err))
	}
}
