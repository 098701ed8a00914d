package policy_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

func anyRequest(*policy.Request) bool { return true }

// accessText formats an Access result as "POLICY WHO: WHEN and WHEN; …". Deny terms start with a minus.
func accessText(a policy.Access) string {
	var out []string
	for _, term := range slices.Concat(a.Allow, a.Deny) {
		text := term.Policy + " " + term.Who
		if term.Forbid {
			text = "-" + text
		}
		if len(term.When) > 0 {
			text += ": " + strings.Join(term.When, " and ")
		}
		out = append(out, text)
	}

	if a.Always() {
		out = append(out, "always")
	}
	return strings.Join(append(out, a.Reason), "; ")
}

func TestAccessListsConditionsOfEachRule(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		allow, deny, cedar string
		edit               edit
		want               string
	}{
		"a group":              {allow: `[{groups: [okta/ops, okta/eng]}]`, want: "wiki#0 in group okta/eng; always; "},
		"everybody who is in":  {allow: `[{authenticated: true}]`, want: "wiki#0 everyone who is signed in; always; "},
		"anyone":               {allow: `[{anyone: true}]`, edit: anonymous, want: "wiki#0 anyone; always; "},
		"an address of e-mail": {allow: `[{emails: [ana@example.com]}]`, want: "wiki#0 with e-mail address ana@example.com; always; "},
		"another group": {allow: `[{groups: [okta/finance]}]`,
			want: "default deny; wiki#0 would allow it in group okta/finance"},
		"hours": {allow: `[{groups: [okta/eng], hours: office, methods: read}]`,
			want: "wiki#0 in group okta/eng: with method GET or HEAD or OPTIONS and during office (mon-fri, 09:00 to 18:00, Europe/Paris); "},
		"hours, asked on Sunday": {allow: `[{groups: [okta/eng], hours: office}]`, edit: at(tuesday.AddDate(0, 0, -2)),
			want: "wiki#0 in group okta/eng: during office (mon-fri, 09:00 to 18:00, Europe/Paris); "},
		"a network": {allow: `[{groups: [okta/eng], ips: [192.168.0.0/16]}]`,
			want: "wiki#0 in group okta/eng: from address 192.168.0.0/16; "},
		"a second factor that is too old": {allow: `[{groups: [okta/eng], mfa: 10m}]`, edit: noMFA,
			want: "wiki#0 in group okta/eng: with a second factor in the last 10m0s; "},
		"a time that is over": {allow: `[{groups: [okta/eng], until: "2020-01-01T00:00Z"}]`,
			want: "default deny; wiki#0 would allow it before 2020-01-01T00:00:00.000Z"},
		"a page that is denied": {allow: `[{groups: [okta/eng]}]`, deny: `[{paths: [/admin/]}]`,
			want: "wiki#0 in group okta/eng; -wiki!0 anyone: at path /admin; "},
		"a denial for others": {allow: `[{groups: [okta/eng]}]`, deny: `[{groups: [okta/contractors]}]`,
			want: "wiki#0 in group okta/eng; always; "},
		"all is denied": {allow: `[{groups: [okta/eng], hours: office}]`, deny: `[{groups: [okta/eng]}]`,
			want: "forbidden by wiki!0"},
		"groups that are not known": {allow: `[{authenticated: true}]`, deny: `[{groups: [okta/contractors]}]`,
			edit: unknownGroups, want: "forbidden by wiki!0; the groups of this user are not known"},
		"only where a denial ends": {allow: `[{groups: [okta/eng]}]`,
			cedar: `@id("inside") forbid (principal, action, resource) unless { context.session.ip.isInRange(ip("172.16.0.0/12")) };`,
			want:  `wiki#0 in group okta/eng; -inside anyone: unless { context.session.ip.isInRange(ip("172.16.0.0/12")) }; `},
		"a pattern that no case fits": {cedar: `@id("like") permit (principal, action, resource) when { context.http.path like "/a*/z" };`,
			want: `like anyone: when { context.http.path like "/a*/z" }; `},
		"two ways": {allow: `[{groups: [okta/eng], methods: read}, {groups: [okta/all], ips: [192.168.0.0/16]}]`,
			want: "wiki#0 in group okta/eng: with method GET or HEAD or OPTIONS; wiki#1 in group okta/all: from address 192.168.0.0/16; "},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, list := range []*string{&tc.allow, &tc.deny} {
				if *list == "" {
					*list = "[]"
				}
			}

			r := anaReads()
			if tc.edit != nil {
				tc.edit(r)
			}

			got := compile(t, wiki(t, tc.allow, tc.deny, tc.cedar)).Access(r, anyRequest)
			if text := accessText(got); text != tc.want {
				t.Errorf("Access:\ngot  %s\nwant %s", text, tc.want)
			}
		})
	}
}

func TestAccessIgnoresRequestsThatCannotReachRoute(t *testing.T) {
	t.Parallel()
	s := compile(t, wiki(t, `[{groups: [okta/eng], paths: [/elsewhere/]}]`, `[]`, ""))
	here := func(r *policy.Request) bool { return strings.HasPrefix(r.Path, "/api") }
	if got := s.Access(anaReads(), here); len(got.Allow) != 0 {
		t.Errorf("Access = %+v, want no allow terms", got)
	}
}

func TestSameAccessKeyIsEqualOnlyForUsersWithEqualAccess(t *testing.T) {
	t.Parallel()
	groups := compile(t, wiki(t, `[{groups: [okta/eng]}]`, `[]`, ""))
	emails := compile(t, wiki(t, `[{groups: [okta/eng]}, {emails: [bob@example.com]}]`, `[]`, ""))
	ana := identity.Identity{Subject: "okta/ana", Email: "ana@example.com", Groups: []string{"okta/eng", "okta/x"}}
	bob := identity.Identity{Subject: "okta/bob", Email: "bob@example.com", Groups: []string{"okta/eng"}}
	eve := identity.Identity{Subject: "okta/eve", Groups: []string{"okta/x"}}

	for name, same := range map[string]bool{
		"two in the same group":            groups.SameAccess("wiki", &ana) == groups.SameAccess("wiki", &bob),
		"one in another group":             groups.SameAccess("wiki", &ana) != groups.SameAccess("wiki", &eve),
		"one whose address a policy names": emails.SameAccess("wiki", &ana) != emails.SameAccess("wiki", &bob),
	} {
		if !same {
			t.Errorf("%s: SameAccess keys compare wrongly; want them equal only for users with the same access", name)
		}
	}
}

// Finding who may open a route must be fast, even with 10,000 users in 100 groups.
func BenchmarkAccess(b *testing.B) {
	s := compile(b, wiki(b, `[{groups: [okta/eng], hours: office, mfa: 1h}, {groups: [okta/ops], paths: [/a/, /b/]}]`,
		`[{paths: [/admin/]}]`, ""))
	r := anaReads()
	for b.Loop() {
		if got := s.Access(r, anyRequest); len(got.Allow) != 1 {
			b.Fatal(fmt.Sprint(got))
		}
	}
}
