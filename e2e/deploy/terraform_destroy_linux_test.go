package deploy_test

import (
	"archive/zip"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const oneLocalNode = `TF_VAR_nodes={a = {region = "eu", port = 28400}}`

func TestLocalModuleKeepsUserFiles(t *testing.T) {
	t.Parallel()
	m := newModule(t, terraformHost(t))
	root := filepath.Dir(m.data)

	bystander := exec.CommandContext(t.Context(), "tail", "-f", "/dev/null")
	if err := m.Start(bystander); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = bystander.Wait() }) // cancelling the test's context kills the process
	pid := fmt.Sprint(bystander.Process.Pid)

	// Both data_dir and the directory of node b are symbolic links.
	want := fileTree{
		filepath.Base(m.data): "-> data", "data": isDirectory, "data/b": "-> ../disk", "disk": isDirectory,
		"data/a": isDirectory, "data/a/outbox": isDirectory, "data/a/notes": "mine",
		"data/a.tls.key": "mine", "data/.mesh": "mine", "data/a.pid": pid, "data/other.pid": pid,
	}
	want.write(t, root)

	m.Env = append(m.Env, oneLocalNode)
	m.terraform("apply")
	m.terraform("apply", "-var", `nodes={a = {region = "eu", port = 28400}, b = {region = "us", port = 28410}}`)

	added := fileTree{
		"data/next.key": "mine", "data/a/empty": isDirectory, "data/a/link": "-> ../../backup",
		"backup": isDirectory, "backup/seal.key": "mine",
		"disk/raft": isDirectory, "disk/raft/wal": isDirectory, "disk/raft/wal/my notes": "mine",
	}
	added.write(t, root)
	maps.Copy(want, added)

	// The mesh refuses to remove an aggregator until its records have been copied.
	harness.Eventually(t, harness.ReadyWithin, "node b is removed", func() error {
		_, err := m.tryTerraform("apply")
		return err
	})
	fileTree{"raft": isDirectory, "raft/wal": isDirectory, "raft/wal/my notes": "mine"}.check(t, root+"/disk")
	m.Run("status")

	m.terraform("destroy")
	want.check(t, root)
	if running := processesOn(t, m.host); len(running) != 1 || running[bystander.Process.Pid] == "" {
		t.Errorf("processes after destroy = %v, want only the user's own process", running)
	}
}

func TestLocalModuleCleansUpAfterFailedApply(t *testing.T) {
	t.Parallel()
	m := newModule(t, terraformHost(t))
	m.Env = append(m.Env, oneLocalNode)
	want := fileTree{filepath.Base(m.data): isDirectory}
	want.write(t, filepath.Dir(m.data))

	// Simulate another mesh's node on the ops port. The module must not mistake that node's readiness for its
	// own node's.
	occupied := must.Get(m.host.Listen(28403))
	other := &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}),
		ReadHeaderTimeout: time.Minute}
	go func() { _ = other.Serve(occupied) }()
	defer other.Close()

	for range 2 { // the retry must not mistake the first attempt's files for user files
		if out, err := m.tryTerraform("apply"); err == nil {
			t.Fatalf("terraform apply succeeded although the ops port is in use, want a failure:\n%s", out)
		}
	}
	if _, err := os.Stat(m.data + "/a/seal.key"); err != nil {
		t.Fatal(err)
	}

	m.terraform("destroy")
	want.check(t, filepath.Dir(m.data))
}

// The module must also destroy a deployment of release 0.5, whose module did not record which files it
// created.
func TestLocalModuleDestroysDeploymentCreatedByRelease05(t *testing.T) {
	t.Parallel()
	const source = "/deploy/terraform/modules/local/."
	m := newModule(t, terraformHost(t))
	useModuleOf := func(checkout string) {
		if err := harness.Exec("cp", "-r", checkout+source, m.Dir); err != nil {
			t.Fatal(err)
		}
	}

	m.Env = append(m.Env, oneLocalNode, "TF_VAR_binary="+harness.Released(t))
	useModuleOf(harness.DeployFilesOf(t, "0.5"))
	m.terraform("apply")

	useModuleOf("..")
	m.terraform("plan", "-detailed-exitcode") // fails if anything would change

	want := fileTree{"notes": "mine", "a": isDirectory, "a/notes": "mine",
		"copy.tls.crt": string(must.Get(os.ReadFile(m.data + "/a.tls.crt")))}
	want.write(t, m.data)

	m.terraform("destroy")
	want.check(t, m.data)
	if running := processesOn(t, m.host); len(running) > 0 {
		t.Errorf("processes after destroy = %v, want none", running)
	}
}

// The module must delete every file that a node can create. The test uses the sample data directories of
// the newest release, because they have files that a short-lived node lacks, such as snapshots and
// archives.
func TestLocalModuleDeletesAllNodeFiles(t *testing.T) {
	t.Parallel()
	samples := must.Get(filepath.Glob("../node/state/migrate/testdata/*.zip"))
	sample := must.Get(zip.OpenReader(samples[len(samples)-1]))
	defer sample.Close()

	for _, name := range []string{"c1", "p1"} {
		data := t.TempDir()
		dir := filepath.Join(data, name)
		if err := os.CopyFS(dir, must.Get(fs.Sub(sample, name))); err != nil {
			t.Fatal(err)
		}
		fileTree{".seal.key-123456789": "an interrupted write"}.write(t, dir)

		err := harness.Exec("env", "NODE_DATA_DIR="+data, "NODE_NAME="+name, "NODE_DIR="+dir,
			"NODE_CERT_FILE=", "NODE_KEY_PEM=", "../deploy/terraform/modules/local/scripts/node.sh", "leave")
		if err != nil {
			t.Fatal(err)
		}
		fileTree{}.check(t, data)
	}
}

// fileTree maps relative paths to a file's content, to isDirectory, or to "-> TARGET" for a symbolic link.
type fileTree map[string]string

const isDirectory = "(directory)"

func (tree fileTree) write(t *testing.T, root string) {
	t.Helper()
	for name, content := range tree {
		path := filepath.Join(root, name)
		target, isLink := strings.CutPrefix(content, "-> ")

		err := os.MkdirAll(filepath.Dir(path), 0o700)
		switch {
		case err != nil:
		case isLink:
			err = os.Symlink(target, path)
		case content == isDirectory:
			err = os.MkdirAll(path, 0o700)
		default:
			err = os.WriteFile(path, []byte(content), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// check fails the test unless root contains exactly this tree.
func (tree fileTree) check(t *testing.T, root string) {
	t.Helper()
	got := fileTree{}
	err := fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		switch path := filepath.Join(root, name); {
		case err != nil || name == ".":
		case entry.IsDir():
			got[name] = isDirectory
		case entry.Type() == fs.ModeSymlink:
			got[name] = "-> " + must.Get(os.Readlink(path))
		case tree[name] == "":
			got[name] = "(left behind: is it missing from node-files.txt?)"
		default:
			got[name] = string(must.Get(os.ReadFile(path)))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	if diff := cmp.Diff(tree, got); diff != "" {
		t.Errorf("files in %s (-want +got):\n%s", root, diff)
	}
}
