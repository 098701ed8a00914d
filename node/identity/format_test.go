package identity_test

import (
	"bytes"
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/identity"
)

func (n *enrolledNode) file(t *testing.T) (raw []byte, version int) {
	t.Helper()
	raw, err := os.ReadFile(n.Path("node.json"))
	check(t, err)
	var head struct{ Version int }
	check(t, json.Unmarshal(raw, &head))
	return raw, head.Version
}

// Release 0.2 starts only with version 1 of node.json, so the version must stay at 1 until a feature is in
// use.
func TestFirstFeatureRaisesFormatVersion(t *testing.T) {
	t.Parallel()
	n := enroll(t)
	check(t, n.RaiseFormat(nil))
	if raw, version := n.file(t); version != 1 || bytes.Contains(raw, []byte("features")) {
		t.Fatalf("node.json without a feature in use = %s, want version 1 and no features", raw)
	}

	check(t, n.RaiseFormat([]string{feature.Gate}))
	again, err := identity.Open(t.Context(), n.config)
	check(t, err)
	check(t, again.RaiseFormat(nil))
	check(t, again.Enroll("n-1", "m-1", "mesh.test", n.FirstKey, identity.Contact{})) // writes the file again
	if _, version := n.file(t); version != feature.Format {
		t.Errorf("version of node.json = %d, want %d", version, feature.Format)
	}
}

func TestOpenRejectsDirectoryOfNewerRelease(t *testing.T) {
	t.Parallel()
	for says, file := range map[string]string{
		"(format 99;":                    `{"version": 99, "roles": {"all": "else"}}`,
		"its mesh uses feature planets,": `{"version": 3, "features": ["feature-gate", "planets"]}`,
	} {
		n := enroll(t)
		check(t, os.WriteFile(n.Path("node.json"), []byte(file), 0o600))
		_, err := identity.Open(t.Context(), n.config)
		if err == nil || !strings.Contains(err.Error(), "written by a newer iapmesh") || !strings.Contains(err.Error(), says) ||
			strings.Contains(err.Error(), "delete") {
			t.Errorf("Open with node.json %s: got error %v, want one about a newer iapmesh that does not suggest deleting anything",
				file, err)
		}
		if raw, _ := n.file(t); string(raw) != file {
			t.Errorf("node.json was changed to %s, want it untouched", raw)
		}
	}
}
