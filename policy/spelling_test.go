package policy_test

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/policy"
)

// Each policy denies ana access to /admin/users, and allows every other path, including other paths below
// /admin.
func TestAlternativePathSpellingsCannotBypassRules(t *testing.T) {
	t.Parallel()
	const others = `@id("others") permit (principal, action in Action::"http", resource == Route::"wiki") `
	const no = `@id("no") forbid (principal, action in Action::"http", resource) when `

	for name, src := range map[string]policy.Source{
		"a deny of all below":       wiki(t, `[{authenticated: true}]`, `[{paths: [/admin/users/]}]`, ""),
		"a deny of it alone":        wiki(t, `[{authenticated: true}]`, `[{paths: [=/admin/users]}]`, ""),
		"a deny, spelled otherwise": wiki(t, `[{authenticated: true}]`, `[{paths: [/Admin/Users/]}]`, ""),
		"a deny among others": wiki(t, `[{authenticated: true}]`, `[{paths: [/x/, =/Admin/users/, /y/]}]`,
			""),
		"a permit with an exception": wiki(t, `[]`, `[]`,
			others+`unless { context.http.under.contains("/admin/users") };`),
		"an exception by a pattern": wiki(t, `[]`, `[]`,
			others+`unless { context.http.path like "/Admin/Users/*" };`),
		"a forbid by a pattern": wiki(t, `[{authenticated: true}]`,
			`[]`, no+`{ context.http.path like "/*/Users/*" };`),
		"a forbid by a comparison": wiki(t, `[{authenticated: true}]`,
			`[]`, no+`{ !(context.http.path != "/ADMIN/users") };`),
		"a forbid by a set": wiki(t, `[{authenticated: true}]`, `[]`,
			no+`{ ["/z", "/Admin/Users"].contains(context.http.path) };`),
		"a forbid by a tag": tagged(wiki(t, `[{authenticated: true}]`, `[]`,
			no+`{ resource.hasTag("secret") && context.http.under.contains(resource.getTag("secret")) };`)),
		"a forbid with a condition": wiki(t, `[{authenticated: true}]`, `[]`,
			no+`{ if context.http.under.contains("/ADMIN") then context.http.path == "/admin/Users" else false };`),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := compile(t, src)
			decide := func(path string) policy.Decision {
				return s.Decide(anaReads(func(r *policy.Request) { r.Path = path }))
			}

			for _, path := range []string{
				"/admin/users", "/Admin/users", "/ADMIN/USERS", "/admin/users/", "/admin/Users/", "/admin/users.json",
				"/admin/users.JSON",
				"/admin./users", "/admin/users.", "/admin/users...", "/admin/users ", "/admin /users. ",
				"/admin/users::$DATA",
				"/admin:$i30:$INDEX_ALLOCATION/users", "/admin/uſers", "/admın/users", "/admİn/users", "/ａｄｍｉｎ/users",
				"/ádmin/users",
				"/ad\u200bmin/users", "/x/．．/admin/users", "/admin／users",
				"/admin＼users", "/admin∕users", "/admin⁄users", "/(S(x))/admin/users", "/admin/(a(x)F(y))/users",
				"/admin/users?x.css", "/admin/users？", "/admin/users#x",
			} {
				if d := decide(path); d.Allow {
					t.Errorf("%q is allowed (%s), want it denied", path, d.Reason)
				}
			}

			for _, path := range []string{
				"/", "/admin", "/Admin", "/Admin/", "/admin.js", "/Foo", "/Foo/user", "/admin/user", "/admin/userses",
				"/users.admin/x", "/café/K", "/a b/$x:y",
			} {
				if d := decide(path); !d.Allow {
					t.Errorf("%q is denied (%s), want it allowed", path, d.Reason)
				}
			}
		})
	}
}

func TestExactPathsDisablesSpellingChecks(t *testing.T) {
	t.Parallel()
	src := wiki(t, `[{authenticated: true}]`, `[{paths: [/admin/]}]`, "")
	at := func(path string) *policy.Request { return anaReads(func(r *policy.Request) { r.Path = path }) }

	d := compile(t, src).Decide(at("/Admin"))
	if want := "the application may take the path for another spelling of it: forbidden by wiki!0"; d.Allow ||
		!d.Spelling || d.Reason != want {
		t.Errorf("Decide(/Admin) = %+v, want a denial for its spelling with the reason %q", d, want)
	}

	src.Routes[0].ExactPaths = true
	s := compile(t, src)
	if d := s.Decide(at("/Admin")); !d.Allow {
		t.Errorf("Decide(/Admin) with exact paths = %+v, want it allowed", d)
	}
	if d := s.Decide(at("/admin")); d.Allow || d.Spelling {
		t.Errorf("Decide(/admin) with exact paths = %+v, want a denial that is not for its spelling", d)
	}
}

func tagged(s policy.Source) policy.Source {
	s.Routes[0].Tags = map[string]string{"secret": "/admin/users"}
	return s
}

// A path that is allowed as spelled stays allowed, unless a rule denies another spelling of it.
func TestAllowedPathStaysAllowedUnlessAnotherSpellingIsDenied(t *testing.T) {
	t.Parallel()
	s := compile(t, wiki(t, `[{authenticated: true, paths: [/Docs/, =/data/report.json, =/Index/, /api.v1/]}]`,
		`[{paths: [/private/, =/data/report.xml]}]`,
		`@id("files") permit (principal, action in Action::"http", resource) when { context.http.path like "/Files/*.PDF" };`))

	for path, want := range map[string]bool{
		"/Docs": true, "/Docs/": true, "/Docs/A.B/c.html": true, "/docs": false, "/data/report.json": true,
		"/data/report": false, "/data/report.xml": false,
		"/Index/": true, "/Index": false, "/api.v1/x": true, "/Files/a.PDF": true, "/Files/a.pdf": false,
	} {
		if d := s.Decide(anaReads(func(r *policy.Request) { r.Path = path })); d.Allow != want {
			t.Errorf("Decide(%s) = %+v, want Allow = %t", path, d, want)
		}
	}
}

// FuzzSpelling checks that no alternative spelling of a path gets a more permissive decision than the path
// itself.
func FuzzSpelling(f *testing.F) {
	for i, seed := range []string{"/admin/x", "/api/admin", "/a/b.json", "/public/admin", "/straße/k",
		"/strasse", "/a/b", "/#/admin", "/"} {
		for n := range uint64(8) {
			f.Add(seed, n+uint64(i))
		}
	}

	s := compile(f, wiki(f, `[{authenticated: true}]`, `[{paths: [/admin/, =/a/b, /k/, /strasse/]}]`,
		`@id("like") forbid (principal, action in Action::"http", resource) when { context.http.path like "*/admin*" };`))
	f.Fuzz(func(t *testing.T, path string, seed uint64) {
		path = strings.ToLower(path)
		decide := func(path string) policy.Decision {
			return s.Decide(anaReads(func(r *policy.Request) { r.Path = path }))
		}

		other := respell(path, rand.New(rand.NewPCG(seed, seed)))
		if was, is := decide(path), decide(other); !was.Allow && !strings.HasPrefix(was.Reason, "refused") &&
			is.Allow {
			t.Fatalf("%q is denied (%s), but its other spelling %q is allowed (%s)", path, was.Reason, other, is.Reason)
		}
		if once := policy.Fold(path); strings.HasPrefix(path, "/") && policy.Fold(once) != once {
			t.Fatalf("Fold is not idempotent: %q folds to %q, and that to %q", path, once, policy.Fold(once))
		}
	})
}

// respell returns a random spelling that an application might treat as the same path.
func respell(path string, r *rand.Rand) string {
	var b strings.Builder
	for i, c := range path {
		alike := []string{string(c), strings.ToUpper(string(c))}
		switch c {
		case 'k':
			alike = append(alike, "\u212a")
		case 's':
			alike = append(alike, "ſ")
		case 'i':
			alike = append(alike, "ı", "İ")
		case '/':
			if i > 0 {
				alike = []string{"/", "./", " /"}
			}
		}
		b.WriteString(alike[r.IntN(len(alike))])
	}
	return b.String() + []string{"", ".", " ", "::$DATA"}[r.IntN(4)]
}
