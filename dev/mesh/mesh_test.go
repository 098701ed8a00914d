package mesh_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev/mesh"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// freeBasePort returns a free base port. The search starts at an offset that depends on the process ID, to
// avoid concurrent test binaries.
func freeBasePort(t *testing.T) int {
	t.Helper()
	base, err := mesh.FreeBasePort(26000 + os.Getpid()%30*100)
	if err != nil {
		t.Fatal(err)
	}
	return base
}

// runWithFailingNodes runs a mesh whose nodes exit immediately, so that only the set-up before their start
// takes effect.
func runWithFailingNodes(t *testing.T, dir string, port int) error {
	t.Helper()
	program, err := exec.LookPath("false")
	if err != nil {
		t.Skip("the program false is not installed")
	}
	m, err := mesh.New(mesh.Config{DataDir: dir, BasePort: port, Binary: program, CADir: t.TempDir(),
		Out: &bytes.Buffer{}, Log: &bytes.Buffer{}})
	if err != nil {
		t.Fatal(err)
	}
	return m.Run(t.Context())
}

func TestRunWritesNodeConfigsAndFailsIfNodeExits(t *testing.T) {
	// This test is not parallel: its search for free ports must see the ports of other tests as taken.
	dir, port := t.TempDir(), freeBasePort(t)
	err := runWithFailingNodes(t, dir, port)
	if err == nil || !strings.Contains(err.Error(), "has stopped (exit status 1)") {
		t.Fatalf("Run: got error %v, want \"has stopped (exit status 1)\"", err)
	}
	if _, err := os.Stat(filepath.Join(dir, "dev.json")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Stat of dev.json for a mesh that was never ready: got error %v, want ErrNotExist", err)
	}

	for i, region := range []string{"eu-west", "us-east", "ap-south"} {
		file := filepath.Join(dir, region, "node.yaml")
		f, err := os.Open(file)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		c, err := node.ReadConfig(file, f)
		if err != nil {
			t.Fatal(err)
		}

		if err := c.Validate(); err != nil {
			t.Errorf("Validate of %s: %v", file, err)
		}
		// The port offsets match the dev.json example in docs/contributing/protocols.md: 17443, 17946, 18443, 19464.
		want := node.Listen{Mesh: local(port + i), Gossip: local(port + 503 + i), Proxy: local(port + 1000 + i),
			Console: local(port + 1010 + i), Device: local(port + 1020 + i), Ops: local(port + 2021 + i)}
		if !reflect.DeepEqual(c.Listen, want) {
			t.Errorf("%s listens on %+v, want %+v", region, c.Listen, want)
		}
		if c.Region != region || c.HasRole("aggregator") != (i == 0) || (len(c.Join.Addresses) == 0) != (i == 0) {
			t.Errorf("%s: region %s, roles %v, join addresses %v; want the directory's region, and only the first node to be an aggregator and have no join address",
				file, c.Region, c.Roles, c.Join.Addresses)
		}
	}

	for _, name := range []string{"bootstrap.key", "profile.json", "dev-mesh.json", "tls-key.pem"} {
		info, err := os.Stat(filepath.Join(dir, name))
		if err != nil {
			t.Fatal(err)
		}
		if info.Mode().Perm() != 0o600 {
			t.Errorf("mode of %s = %04o, want 0600", name, info.Mode().Perm())
		}
	}
}

func local(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

func TestRunRejectsChangedBasePortOrDamagedState(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "dev-mesh.json"), []byte(`{"base_port": 27443}`),
		0o600); err != nil {
		t.Fatal(err)
	}

	if err := runWithFailingNodes(t, dir, 28443); !fault.Is(err, fault.Conflict) ||
		!strings.Contains(err.Error(), "27443") {
		t.Errorf("Run with another base port: got error %v, want Conflict that names 27443", err)
	}

	if err := os.WriteFile(filepath.Join(dir, "dev-mesh.json"), []byte(`{"base_port": `), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := runWithFailingNodes(t, dir, 0); !fault.Is(err, fault.Invalid) ||
		!strings.Contains(err.Error(), "dev-mesh.json") {
		t.Errorf("Run with a damaged state file: got error %v, want Invalid that names dev-mesh.json", err)
	}
}

func TestRunReportsPortInUseWithAdvice(t *testing.T) {
	// This test is not parallel: its search for free ports must see the ports of other tests as taken.
	port := freeBasePort(t)
	l, err := net.Listen("tcp", local(port+1001))
	if err != nil {
		t.Skipf("another process took the port in the meantime: %v", err)
	}
	defer l.Close()

	dir := t.TempDir()
	err = runWithFailingNodes(t, dir, port)
	if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), fmt.Sprint(port+1001)) ||
		!strings.Contains(err.Error(), "choose other ports with --base-port") {
		t.Errorf("Run with a port in use: got error %v, want Unavailable that names the port and suggests --base-port", err)
	}

	// Following the advice must work in the same directory: Run gets as far as starting a node.
	other := freeBasePort(t)
	if err := runWithFailingNodes(t, dir, other); err == nil || !strings.Contains(err.Error(), "has stopped") {
		t.Fatalf("Run with other ports: got error %v, want \"has stopped\"", err)
	}

	// Now the directory has a mesh, and --base-port alone would be refused.
	defer must.Get(net.Listen("tcp", local(other))).Close()
	description := filepath.Join(dir, "dev.json")
	must.Do(t, os.WriteFile(description, []byte("{}"), 0o600))
	if err := runWithFailingNodes(t, dir, 0); !fault.Is(err, fault.Unavailable) ||
		!strings.Contains(err.Error(), "another --data-dir") {
		t.Errorf("Run of an existing mesh with a port in use: got error %v, want Unavailable that suggests another --data-dir",
			err)
	}
	if _, err := os.Stat(description); err != nil {
		t.Errorf("dev.json of the mesh that holds the port: got error %v, want the file to remain", err)
	}
}

func TestUnusableBasePortsAreRejected(t *testing.T) {
	t.Parallel()
	for _, port := range []int{-1, 80, 1023, 62507, 65535, 3000, 4997} {
		_, err := mesh.New(mesh.Config{BasePort: port, Binary: "x", CADir: "x", Out: &bytes.Buffer{},
			Log: &bytes.Buffer{}})
		if !fault.Is(err, fault.Invalid) {
			t.Errorf("New with base port %d: got error %v, want Invalid", port, err)
		}
	}

	if port, err := mesh.FreeBasePort(3000); err != nil || port == 3000 {
		t.Errorf("FreeBasePort(3000) = %d, %v; want another port, because base port 3000 uses port 6000, which browsers block",
			port, err)
	}
	if mesh.DefaultBasePort != 17443 {
		t.Errorf("DefaultBasePort = %d, want 17443 as in the dev.json example in docs/contributing/protocols.md", mesh.DefaultBasePort)
	}
}

func TestUnknownLogLevelIsRejectedBeforeNodesStart(t *testing.T) {
	t.Parallel()

	_, err := mesh.New(mesh.Config{LogLevel: "loud", Binary: "x", CADir: "x", Out: &bytes.Buffer{},
		Log: &bytes.Buffer{}})

	if !fault.Is(err, fault.Invalid) {
		t.Errorf("New with the log level loud: got error %v, want Invalid", err)
	}
}

// Scripts rely on the field names in dev.json, so they must not change.
func TestDevJSONFieldNamesAreStable(t *testing.T) {
	t.Parallel()
	example := `{"regions": [{"name": "eu-west", "proxy": "127.0.0.1:18443", "api": "127.0.0.1:17443", "ops": "127.0.0.1:19464", "pid": 4242, "data_dir": "/d"}],
	 "hosts": {"echo": "echo.localhost", "billing": "billing.localhost", "sign_in": "auth.localhost"},
	 "idp": {"issuer": "https://127.0.0.1:1", "users": [{"username": "ana@example.com", "password": "p", "groups": ["engineering"]}]},
	 "ca_file": "/c", "admin_profile": "/p", "bootstrap_key_file": "/k", "mesh_yaml": "/m"}`

	var d mesh.Description
	decoder := json.NewDecoder(strings.NewReader(example))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&d); err != nil {
		t.Fatal(err)
	}

	file := filepath.Join(t.TempDir(), "dev.json")
	if err := os.WriteFile(file, []byte(example), 0o600); err != nil {
		t.Fatal(err)
	}
	read, err := mesh.Read(file)
	if err != nil || read.Regions[0].PID != 4242 || read.Provider.Users[0].Groups[0] != "engineering" ||
		read.MeshYAML != "/m" {
		t.Errorf("Read = %+v, %v; want the example's pid, groups and mesh_yaml", read, err)
	}

	again, err := json.Marshal(read)
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"regions", "name", "proxy", "api", "ops", "pid", "data_dir", "hosts",
		"echo", "billing", "sign_in", "idp", "issuer", "users",
		"username", "password", "groups", "ca_file", "admin_profile", "bootstrap_key_file", "mesh_yaml"} {
		if !bytes.Contains(again, []byte(`"`+name+`":`)) {
			t.Errorf("dev.json lacks %q: %s", name, again)
		}
	}
}
