package e2e_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// followsAPIGuide runs the commands and example programs of docs/api.md against a follower. It expects audit
// records for ana, and leaves the mesh without quorum.
func followsAPIGuide(t *testing.T, m *harness.DevMesh) {
	follower := m.Regions[0]
	if follower.Name == m.Leader(t).Name {
		follower = m.Regions[1]
	}
	guide := newAPIGuide(t, m, follower.API)
	languages := []string{"Go", "Node.js", "Python"}

	guide.run("Extract the credentials", 0, "")
	guide.run("Get the status", 0, `"leader": true`)
	guide.run("Without quorum", 0, "true")
	guide.run("Verify", 0, `"SERVING"`)
	guide.run("Send changes to the leader", 0, `"rollout"`)
	guide.run("Query the audit log", 0, `"ana@example.com"`)
	for _, language := range languages {
		guide.run(language, 0, " ap-south live\n")
	}

	for _, r := range m.Regions {
		if r.Name != follower.Name {
			m.In(r.Name).Kill()
		}
	}

	guide.run("Get the status", 0, `"withoutLeader": true`)
	guide.run("Without quorum", 1, "false")
	for _, language := range languages {
		guide.run(language, 1, "cannot reach a leader")
	}
}

// apiGuide runs the shell examples of docs/api.md in a partial copy of the repository.
type apiGuide struct {
	t    *testing.T
	page string
	dir  string
	env  []string
}

func newAPIGuide(t *testing.T, m *harness.DevMesh, address string) *apiGuide {
	t.Helper()

	clients := os.Getenv("IAPMESH_GRPC")
	if _, err := os.Stat(filepath.Join(clients, ".installed")); err != nil {
		harness.Lacks(t, "the clients that `make grpc` installs")
	}
	for _, program := range []string{"jq", "node", "protoc", "grpc_python_plugin"} {
		if _, err := exec.LookPath(program); err != nil {
			harness.Lacks(t, program)
		}
	}
	if exec.Command("/usr/bin/python3", "-c", "import grpc, google.protobuf").Run() != nil {
		harness.Lacks(t, "python3-grpcio or python3-protobuf")
	}

	page, err := os.ReadFile("../docs/api.md")
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	for _, err := range []error{
		os.CopyFS(filepath.Join(dir, "docs/examples"), os.DirFS("../docs/examples")),
		os.CopyFS(filepath.Join(dir, "proto"), os.DirFS("../proto")),
		os.Symlink(filepath.Join(clients, "node_modules"), filepath.Join(dir, "node_modules")),
		os.Symlink(filepath.Join(clients, "grpcurl/bin/grpcurl"), filepath.Join(dir, "grpcurl")),
		os.Symlink(harness.Binary(t), filepath.Join(dir, "iapmesh")),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}

	// Unlike m.Env, this keeps HOME, so that the Go example uses the build cache.
	env := append(os.Environ(), "PROFILE="+m.Profile, "ADDRESS="+address, "PATH="+dir+":"+os.Getenv("PATH"))

	return &apiGuide{t: t, page: string(page), dir: dir, env: harness.WithProxy(env, "")}
}

// run runs the example below a heading until it has the given exit status and output. It retries because a
// busy machine can cause an election at any time.
func (g *apiGuide) run(heading string, wantStatus int, wantOutput string) {
	g.t.Helper()

	_, section, _ := strings.Cut(g.page, "## "+heading+"\n")
	_, section, _ = strings.Cut(section, "```sh\n")
	script, _, found := strings.Cut(section, "```")
	if !found {
		g.t.Fatalf("docs/api.md has no example below %q", heading)
	}

	harness.Eventually(g.t, harness.DoneWithin, "docs/api.md: "+heading, func() error {
		cmd := exec.CommandContext(g.t.Context(), "bash", "-euo", "pipefail", "-c", script)
		cmd.Dir, cmd.Env = g.dir, g.env
		if heading == "Go" { // The Go example needs the whole module, and writes no files.
			cmd.Dir = ".."
		}

		out, _ := cmd.CombinedOutput()
		if status := cmd.ProcessState.ExitCode(); status != wantStatus {
			return fmt.Errorf("exit status %d, want %d:\n%s", status, wantStatus, out)
		}
		return harness.Contains(string(out), wantOutput)
	})
}
