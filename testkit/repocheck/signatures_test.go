package repocheck_test

import (
	"io/fs"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// Anyone can sign with a provisioning key that requires a platform token. So new code that verifies a
// signature must either reject provisioning keys, get the key from keyring.Key.Proof, or also verify the
// token. Once it does, add it to the counts in this test.
func TestAllSignatureVerificationsAreReviewed(t *testing.T) {
	t.Parallel()
	want := map[string]int{
		// Signatures by a provisioning key.
		"keyring/join.go":                1, // called by the next two files
		"node/control/provision/join.go": 3, // also verifies the token; the other two checks use the node's keys
		"cluster/enroll/joinlimits.go":   1, // uses Key.Proof
		"node/signin/service/key.go":     1, // uses Key.Proof
		"cluster/enroll/check.go":        1, // also verifies the token, in Checks.Decide
		// Signatures by the keys of nodes, CAs, administrators and sessions.
		"audit/checkpoint.go": 1, "audit/countersign.go": 1, "cluster/enroll/nodestatus.go": 1,
		"keyring/leaveafter.go": 1, "keyring/restoration.go": 2, "keyring/signeddenial.go": 1,
		"keyring/succession.go": 1, "node/control/secrets/signing.go": 1, "node/signin/session/token.go": 1,
		"node/control/nodestatus.go": 1, "node/signin/offline/binding.go": 1, "audit/verify/founders.go": 1,
		"node/proxy/clientaddr/probe.go": 1, "cluster/fleet/removal/witness.go": 1,
	}

	check, got := regexp.MustCompile(`ed25519\.Verify|\.VerifyJoin\(`), map[string]int{}
	err := fs.WalkDir(repo, ".", func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && (path != "." && strings.HasPrefix(d.Name(), ".") || d.Name() == "node_modules"):
			return fs.SkipDir
		case !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go"):
			return nil
		}
		source, err := fs.ReadFile(repo, path)
		if n := len(check.FindAll(source, -1)); n > 0 {
			got[path] = n
		}
		return err
	})

	if diff := cmp.Diff(want, got); err != nil || diff != "" {
		t.Errorf("signature verifications per file (walk error: %v) (-listed +found):\n%s", err, diff)
	}
}
