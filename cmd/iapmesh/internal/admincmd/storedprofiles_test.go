package admincmd

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

func TestStoredProfilesWarningIsOneLine(t *testing.T) {
	t.Parallel()
	now := time.Now()
	valid := func(name string) *keyring.Admin {
		return &keyring.Admin{Name: name, ExpiresAt: now.Add(time.Hour)}
	}
	revoked := valid("bob")
	revoked.RevokedAt = now

	for name, tc := range map[string]struct {
		profiles []*keyring.Admin
		want     string
	}{
		"few profiles":  {[]*keyring.Admin{valid("ana"), revoked, valid("ci")}, "(ana, ci)"},
		"many profiles": {slices.Repeat([]*keyring.Admin{valid("ana")}, 20), "(iapmesh get admins)"},
		"not listed":    {nil, "(iapmesh get admins)"},
	} {
		got := storedProfilesWarning(tc.profiles, now)
		if !strings.Contains(got, tc.want) || strings.Contains(got, "\n") || len(got) > 120 {
			t.Errorf("%s: warning = %q, want one short line with %q", name, got, tc.want)
		}
	}
}

func TestIssuerTreeFindsDescendantsOfRevokedProfile(t *testing.T) {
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
			t.Errorf("%s: descends = %t, known = %t; want %v, %v", want.id, descends, known, want.descends, want.known)
		}
	}
}
