package admincmd

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

func TestIssuerTree(t *testing.T) {
	t.Parallel()
	history := []struct {
		id, name, issuer string
		descends, known  bool
	}{
		{"founder", "admin", "", false, true},
		{"earlier namesake", "bob", "admin/admin", false, true},
		{"by the earlier namesake", "a", "admin/bob", false, true},
		{"revoked", "bob", "admin/admin", false, true},
		{"child", "ci", "admin/bob", true, true},
		{"grandchild", "b", "admin/ci", true, true},
		{"recovered", "c", "node/n-1", false, true},
		{"no record", "d", "", false, false},
		{"issuer has no record", "e", "admin/d", false, false},
		{"issuer is gone", "f", "admin/lost", false, false},
		{"cycle", "g", "admin/g", false, false},
		{"later namesake", "bob", "admin/admin", false, true},
		{"by the later namesake", "h", "admin/bob", false, true},
	}

	tree := issuerTree{issuers: map[string]string{}}
	for i, p := range history {
		admin := &keyring.Admin{ID: p.id, Name: p.name, CreatedAt: time.Unix(int64(i), 0)}
		tree.profiles = append(tree.profiles, admin)
		if p.issuer != "" {
			tree.issuers[p.id] = p.issuer
		}
		if p.id == "revoked" {
			tree.revoked = admin
		}
	}

	for i, want := range history {
		if descends, known := tree.descends(tree.profiles[i]); descends != want.descends || known != want.known {
			t.Errorf("%s: descends %t, known %t", want.id, descends, known)
		}
	}
}
