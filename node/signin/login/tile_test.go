package login_test

import (
	"encoding/base64"
	"fmt"
	"html"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func openRoute(name, fields string) string {
	return fmt.Sprintf("\n---\n{kind: Route, name: %s, identity_providers: [dev], allow: [{authenticated: true}], %s}",
		name, fields)
}

// findAll returns the first capture group of each match of pattern in page, with HTML entities decoded.
func findAll(pattern, page string) (all []string) {
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(page, -1) {
		all = append(all, html.UnescapeString(match[1]))
	}
	return all
}

func TestPortalShowsOrganizationAndIcons(t *testing.T) {
	t.Parallel()
	const image = `<svg xmlns="http://www.w3.org/2000/svg"><title>a</title></svg>`
	mesh := newTestMesh(t)
	yaml := strings.Replace(mesh.yaml(), "name: mesh\n",
		"name: mesh\norganization: {name: Smith & <Sons>, logo: '"+image+"'}\n", 1)
	for i, fields := range []string{"title: éclair recipes online", "title: '(Ana’s) wiki'", "title: '???'",
		"title: Payroll, icon: HR", "icon: '" + image + "'"} {
		yaml += openRoute(fmt.Sprint("r", i), fmt.Sprintf("hosts: [r%d.localhost], answer: {status: 200}, %s", i, fields))
	}
	mesh.apply(yaml)

	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))
	page := u.get(mesh.url("us", "auth", "/"))
	text, source := body(t, page), "data:image/svg+xml;base64,"+base64.StdEncoding.EncodeToString([]byte(image))
	if got := findAll(` src="([^"]*)"`, text); !slices.Equal(got, []string{source, source}) {
		t.Errorf("image sources on the portal = %q, want the logo and one icon", got)
	}

	initials := slices.Sorted(slices.Values(findAll(`class="icon c[0-7]"[^>]*>([^<]*)`, text)))
	if want := []string{"AW", "B", "HR", "O", "R", "ÉR"}; !slices.Equal(initials, want) {
		t.Errorf("initials on the portal's tiles = %q, want %q", initials, want)
	}

	policy := page.Header.Get("Content-Security-Policy")
	if !strings.Contains(text, "<strong>Smith &amp; &lt;Sons&gt;</strong>") ||
		!strings.Contains(policy, "img-src data:;") {
		t.Errorf("want img-src data: in the Content-Security-Policy %q, and the escaped organization name on the page: %s",
			policy, text)
	}
}

func TestPortalShowsSearchBoxOnlyForManyApplications(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u, yaml := mesh.user(), mesh.yaml()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))
	for n := 3; n <= 13; n++ { // the user already has access to two applications
		yaml += openRoute(fmt.Sprint("r", n), fmt.Sprintf("hosts: [r%d.localhost], answer: {status: 200}", n))
		mesh.apply(yaml)
		if has := strings.Contains(body(t, u.get(mesh.url("us", "auth", "/"))), `role="search"`); has != (n == 13) {
			t.Errorf("with %d applications, search box shown = %t, want it shown only for 13", n, has)
		}
	}
}

func TestPortalShowsCommandsThatAreSafeToPaste(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	tcp := func(name, host string, port int) string {
		return openRoute(name, fmt.Sprintf(`title: "%s'; $(id)", hosts: [%q], upstreams: [{url: "tcp://10.0.0.9:%d"}]`,
			name, host, port))
	}
	mesh.apply(mesh.yaml() + tcp("e", "build.localhost", 22) + tcp("f", "git.localhost", 2222) +
		tcp("g", "high.localhost", 60000) + tcp("h", "*.ssh.localhost", 22) +
		openRoute("i", `hosts: [i.localhost], upstreams: [{url: "postgres://a:5432"}], postgres: {accounts: {a: a}}`) +
		openRoute("j", `hosts: [j.localhost], ssh: {accounts: [a]}, upstreams: [{url: "ssh://a:2022", host_key: `+
			`ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl}]`))

	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))

	const ssh = "ssh -o ProxyCommand='iapmesh connect %h:%p' "
	login := "iapmesh login auth.localhost:" + mesh.port("us")
	for asked, want := range map[string][]string{
		"": {login, ssh + "build.localhost", ssh + "-p 2222 git.localhost",
			"iapmesh connect high.localhost:60000 --listen 127.0.0.1:50000",
			"iapmesh connect i.localhost:5432 -- psql -U a postgres",
			"mkdir -p ~/.ssh && iapmesh ssh-config j.localhost:2022 >> ~/.ssh/config", "ssh -p 2022 a@j.localhost",
			"iapmesh connect db.localhost:5432 --listen 127.0.0.1:15432"},
		// Anyone can send the user a link with a search term, so the term must not inject anything into a
		// command.
		"a.ssh.localhost/.iapmesh/tcp/22":     {login, ssh + "a.ssh.localhost"},
		"-fa.ssh.localhost/.iapmesh/tcp/22":   nil,
		"$(id).ssh.localhost/.iapmesh/tcp/22": nil,
	} {
		page := body(t, u.get(mesh.url("us", "auth", "/.iapmesh/routes?q="+url.QueryEscape(asked))))
		if got := findAll(`class="copy"><code>([^<]*)`, page); !slices.Equal(got, want) {
			t.Errorf("portal search for %q: commands = %q, want %q", asked, got, want)
		}
	}
}
