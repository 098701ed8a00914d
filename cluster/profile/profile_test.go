package profile_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

func TestSaveAndLoadRoundTripWithMode0600(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "deep", "er", "p.json")
	want := profile.Profile{Mesh: "m-1", TrustDomain: "mesh.test", Name: "ana",
		ControlNodes: []string{"127.0.0.1:1"}, Roots: "r", Certificate: "c", Key: "k"}

	for range 2 { // the second Save overwrites the first
		if got, err := want.Save(path); err != nil || got != path {
			t.Fatalf("Save = %s, %v; want the same path and no error", got, err)
		}
	}

	got, err := profile.Load(path)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, *got); diff != "" {
		t.Errorf("loaded profile (-want +got):\n%s", diff)
	}

	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("profile file mode = %v (error: %v), want 0600", info.Mode(), err)
	}
	if left, err := filepath.Glob(filepath.Join(filepath.Dir(path), ".*")); err != nil || len(left) != 0 {
		t.Errorf("temporary files left behind = %v (error: %v), want none", left, err)
	}
}

func TestLoadRejectsMissingInsecureOrInvalidFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	write := func(name, content string, mode os.FileMode) string {
		path := filepath.Join(dir, name+".json")
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(path, mode); err != nil { // Chmod bypasses the umask
			t.Fatal(err)
		}
		return path
	}

	for name, tc := range map[string]struct {
		path     string
		kind     fault.Kind
		wantText string
	}{
		"none":      {filepath.Join(dir, "none.json"), fault.NotFound, "--profile"},
		"others'":   {write("open", "{}", 0o644), fault.Invalid, "chmod 600"},
		"a group's": {write("group", "{}", 0o640), fault.Invalid, "chmod 600"},
		"garbage":   {write("garbage", "{", 0o600), fault.Invalid, "garbage.json"},
		"too large": {write("large", strings.Repeat(" ", 1<<20+1), 0o600), fault.Invalid, "the limit is"},
	} {
		if _, err := profile.Load(tc.path); !fault.Is(err, tc.kind) || !strings.Contains(err.Error(), tc.wantText) {
			t.Errorf("%s: Load: got error %v, want %v containing %q", name, err, tc.kind, tc.wantText)
		}
	}
}

func TestPathResolvesProfileNames(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", "/config")
	t.Setenv("IAPMESH_PROFILE", "")
	for ref, want := range map[string]string{
		"": "/config/iapmesh/profiles/default.json", "prod": "/config/iapmesh/profiles/prod.json",
		"./prod": "./prod", "prod.json": "prod.json",
	} {
		if got, err := profile.Path(ref); err != nil || got != want {
			t.Errorf("Path(%q) = %s, %v; want %s", ref, got, err, want)
		}
	}

	if got, err := profile.Path("-"); err != nil || got != "/config/iapmesh/profiles/-.json" {
		t.Errorf("Path(\"-\") = %s, %v; want /config/iapmesh/profiles/-.json", got, err)
	}

	t.Setenv("IAPMESH_PROFILE", "staging")
	if got, err := profile.Path(""); err != nil || got != "/config/iapmesh/profiles/staging.json" {
		t.Errorf("Path with IAPMESH_PROFILE=staging = %s, %v; want /config/iapmesh/profiles/staging.json", got, err)
	}
}

func TestMalformedCredentialAndRootsAreInvalid(t *testing.T) {
	t.Parallel()
	p := profile.Profile{Name: "ana", Roots: "x", Certificate: "y", Key: "z"}
	if _, err := p.Credential(); !fault.Is(err, fault.Invalid) {
		t.Errorf("Credential: got error %v, want Invalid", err)
	}
	if _, err := p.RootPool(); !fault.Is(err, fault.Invalid) {
		t.Errorf("RootPool: got error %v, want Invalid", err)
	}
}

func TestProfileIsVersionedAndRejectsNewerFormat(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "p.json")
	put := func(content string) {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	put(`{"mesh": "m-1", "name": "ana"}`) // as releases 0.1 and 0.2 write it
	p, err := profile.Load(path)
	if err != nil || p.Name != "ana" {
		t.Fatalf("Load of a profile without a version = %+v, %v; want the profile of ana", p, err)
	}

	if _, err := p.Save(path); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(path); err != nil || !strings.Contains(string(got), `"version": 1,`) {
		t.Errorf("saved profile = %s (error: %v), want version 1", got, err)
	}

	const newer = `{"version": 2, "mesh": {"id": "m-1"}}`
	put(newer)
	_, errLoad := profile.Load(path)
	_, errSave := p.Save(path)
	for _, err := range []error{errLoad, errSave, new(profile.Profile).KeepRevoked(path, &profile.Revoked{})} {
		if !errors.Is(err, fileformat.ErrNewer) {
			t.Errorf("access to a newer profile: got error %v, want ErrNewer", err)
		}
	}
	if got, err := os.ReadFile(path); err != nil || string(got) != newer {
		t.Errorf("the newer file now contains %s (error: %v), want it unchanged", got, err)
	}
}
