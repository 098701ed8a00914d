package setup_test

import (
	"context"
	"io/fs"
	"log/slog"
	"math"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func write(t *testing.T, path, content string) {
	t.Helper()
	must.Do(t, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(content), 0o600))
}

// files returns the contents of every file under the parent of the plan's directories, keyed by relative
// path.
func files(t *testing.T, p *setup.Plan) map[string]string {
	t.Helper()
	found, root := map[string]string{}, os.DirFS(filepath.Dir(p.ConfigDir))
	must.Do(t, fs.WalkDir(root, ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			var content []byte
			content, err = fs.ReadFile(root, name)
			found[name] = string(content)
		}
		return err
	}))
	return found
}

func writeSample(t *testing.T, p *setup.Plan) string {
	t.Helper()
	sample, err := os.ReadFile("../../../../deploy/package/node.yaml")
	must.Do(t, err)
	write(t, p.NodeFile(), string(sample))
	return string(sample)
}

func create(ctx context.Context, p *setup.Plan) error {
	_, err := setup.Create(ctx, p, slog.New(slog.DiscardHandler))
	return err
}

func TestCreateRefusesToOverwriteExistingFiles(t *testing.T) {
	t.Parallel()
	good := goodPlan(t)
	for _, name := range []string{"etc/node.yaml", "etc/mesh.yaml", "etc/node.yaml.example", "etc/tls.key",
		"home/admin.json", "data/raft/log"} {
		p := withTempDirs(t, good)
		writeSample(t, &p)
		write(t, filepath.Join(filepath.Dir(p.ConfigDir), name), "mine")
		before := files(t, &p)

		if err := create(t.Context(), &p); err == nil || !strings.Contains(err.Error(), filepath.Base(name)) {
			t.Errorf("Create with an existing %s: got error %v, want one that names the file", name, err)
		}
		if diff := cmp.Diff(before, files(t, &p)); diff != "" {
			t.Errorf("Create with an existing %s changed files (-before +after):\n%s", name, diff)
		}
	}
}

func TestFailedCreateLeavesNoFilesBehind(t *testing.T) {
	t.Parallel()
	p := goodPlan(t)
	sample := writeSample(t, &p)
	before := files(t, &p)

	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	clash := p
	clash.Profile = p.MeshFile() // This path conflict is detected only after everything else has been written.

	for _, err := range []error{create(interrupted, &p), create(t.Context(), &clash)} {
		if err == nil {
			t.Fatal("Create succeeded despite a canceled context or a path conflict, want an error")
		}
	}
	if diff := cmp.Diff(before, files(t, &p)); diff != "" {
		t.Fatalf("failed Create changed files (-before +after):\n%s", diff)
	}

	p.Details.ExactGroups = true // a feature that a new node has not reported yet
	write(t, filepath.Join(p.DataDir, ".setup", "seal.key"), "of a run that was killed")
	must.Do(t, setup.Prepare(t.Context(), &p), create(t.Context(), &p))

	after := files(t, &p)
	if after["etc/node.yaml.example"] != sample || after["etc/node.yaml"] != p.NodeYAML() {
		t.Error("want the sample moved to node.yaml.example and the generated config in node.yaml, but one of them differs")
	}
	for name, content := range after {
		if strings.Contains(name, ".setup") || strings.Contains(content, p.ClientSecret) {
			t.Errorf("%s is a leftover staging file or contains the client secret, want neither", name)
		}
	}
}

func TestPrepareRollsBackKilledInstallation(t *testing.T) {
	t.Parallel()
	good := goodPlan(t)
	killed := func(done int) (p setup.Plan, before map[string]string, steps int) {
		p = withTempDirs(t, good)
		writeSample(t, &p)
		stage := filepath.Join(p.DataDir, ".setup")
		write(t, filepath.Join(stage, "raft", "log"), "state")
		write(t, filepath.Join(stage, "seal.key"), "key")
		before = files(t, &p)
		steps, err := setup.InstallUpTo(&p, done)
		must.Do(t, err)
		return p, before, steps
	}

	_, _, steps := killed(0)
	for done := range steps {
		p, before, _ := killed(done)
		must.Do(t, setup.Prepare(t.Context(), &p))
		if diff := cmp.Diff(before, files(t, &p)); diff != "" {
			t.Errorf("killed after step %d: Prepare did not restore the files (-before +after):\n%s", done, diff)
		}
	}

	complete, _, _ := killed(steps)
	used, _, _ := killed(steps - 1)
	write(t, filepath.Join(used.DataDir, "raft", "log"), "a node has run")
	for _, p := range []*setup.Plan{&complete, &used} {
		before := files(t, p)
		delete(before, "etc/.setup-unfinished")
		if err := setup.Prepare(t.Context(), p); err == nil {
			t.Error("Prepare succeeded on a mesh that may be in use, want an error")
		}
		if diff := cmp.Diff(before, files(t, p)); diff != "" {
			t.Errorf("Prepare changed the files of a mesh that may be in use (-before +after):\n%s", diff)
		}
	}
}

func TestCreateAsRootSetsOwnershipForServiceUser(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Skip("only root can change the owner of files")
	}

	const service = 54321
	p := goodPlan(t)
	root := filepath.Dir(p.ConfigDir)
	must.Do(t, os.Mkdir(p.DataDir, 0o700), os.Chown(p.DataDir, service, service), os.Chmod(root, 0o700))
	if err := setup.Prepare(t.Context(), &p); err == nil || !strings.Contains(err.Error(), "cannot access") {
		t.Errorf("Prepare under a directory that only root can access: got error %v, want \"cannot access\"", err)
	}

	must.Do(t, os.Chmod(root, 0o755), os.Chmod(filepath.Dir(root), 0o755))
	must.Do(t, create(t.Context(), &p))

	for name := range files(t, &p) {
		info, err := os.Stat(filepath.Join(root, name))
		must.Do(t, err)
		stat := info.Sys().(*syscall.Stat_t)
		got := [3]uint32{stat.Uid, stat.Gid, uint32(info.Mode().Perm())}
		top, _, _ := strings.Cut(name, "/")
		want := map[string][3]uint32{"etc": {0, service, 0o640}, "data": {service, service, got[2]},
			"home": {0, 0, 0o600}}[top]
		if got != want {
			t.Errorf("%s: user, group and mode are %o, want %o", name, got, want)
		}
	}
}

// The test simulates a data directory owner who plants a symlink after Create has found the directory
// empty.
func TestInstallDoesNotFollowSymlinksOutOfDataDir(t *testing.T) {
	t.Parallel()
	good := goodPlan(t)
	for _, link := range []string{"raft", ".setup"} {
		p := withTempDirs(t, good)
		outside := filepath.Join(filepath.Dir(p.DataDir), "outside")
		write(t, filepath.Join(outside, "private"), "of root")
		must.Do(t, os.Mkdir(p.ConfigDir, 0o700), os.Mkdir(p.DataDir, 0o700),
			os.Symlink(outside, filepath.Join(p.DataDir, link)))
		if link != ".setup" {
			write(t, filepath.Join(p.DataDir, ".setup", "raft", "log"), "state")
		}

		if _, err := setup.InstallUpTo(&p, math.MaxInt); err == nil {
			t.Errorf("install succeeded although %s is a symlink, want an error", link)
		}
		for _, path := range []string{filepath.Join(outside, "log"), filepath.Join(p.DataDir, "private")} {
			if _, err := os.Lstat(path); err == nil {
				t.Errorf("symlink %s: install created %s, want the link not followed", link, path)
			}
		}
	}
}

func TestUpstreamSocketAccessIsCheckedForNodeUser(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Skip("only root can run setup for another user")
	}

	const service = 54321
	good := goodPlan(t)
	dir, err := os.MkdirTemp("", "") // t.TempDir's path is too long for a Unix socket
	must.Do(t, err)
	defer os.RemoveAll(dir)

	socket := filepath.Join(dir, "app.sock")
	l, err := net.Listen("unix", socket)
	must.Do(t, err, os.Mkdir(good.DataDir, 0o700), os.Chown(good.DataDir, service, service))
	defer l.Close()
	good.Upstream = "unix:" + socket

	for _, c := range []struct {
		dir, socket fs.FileMode
		warns       bool
	}{{0o755, 0o755, true}, {0o700, 0o666, true}, {0o755, 0o666, false}} {
		must.Do(t, os.Chmod(dir, c.dir), os.Chmod(socket, c.socket))
		p, in := good, newInterview(&strings.Builder{})
		warnings, err := in.Complete(t.Context(), &p)
		all := strings.Join(warnings, "\n")
		if err != nil || strings.Contains(all, dir+":") != (c.dir == 0o700) ||
			strings.Contains(all, dir) != c.warns {
			t.Errorf("directory mode %o, socket mode %o: error %v, warnings %q; want warning = %v, which blames the directory only for mode 700",
				c.dir, c.socket, err, warnings, c.warns)
		}
	}
}
