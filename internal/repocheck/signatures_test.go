package repocheck_test

import (
	"io/fs"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// Strangers can sign with a provisioning key that demands a token. So a new place that verifies a signature
// must either not take provisioning keys, or get the key from keyring.Key.Proof, or verify the token, too.
// Then count it here.
func TestEverySignatureCheckKnowsOfPublicKeys(t *testing.T) {
	t.Parallel()
	want := map[string]int{
		// By a provisioning key.
		"keyring/join.go":                1, // for the next two
		"node/control/provision/join.go": 3, // and its token; the others are by keys of the node
		"cluster/enroll/server.go":       1, // Key.Proof
		"node/service/key.go":            1, // Key.Proof
		"cluster/enroll/check.go":        1, // and its token, in Checks.Decide
		// By keys of nodes, CAs, administrators and sessions.
		"audit/checkpoint.go": 1, "audit/countersign.go": 1, "cluster/enroll/nodestatus.go": 1,
		"keyring/leaveafter.go": 1, "keyring/restoration.go": 2, "keyring/signeddenial.go": 1,
		"keyring/succession.go": 1, "node/control/secrets/signing.go": 1, "node/session/token.go": 1,
		"node/control/nodestatus.go": 1, "node/internal/offline/binding.go": 1, "internal/auditlog/verify/founders.go": 1,
		"node/internal/clientaddr/probe.go": 1, "node/internal/removal/witness.go": 1,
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
		t.Errorf("places that verify a signature (-listed +found): %v\n%s", err, diff)
	}
}
