package login_test

import (
	"encoding/json"
	"fmt"
	"html"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/policy"
)

// temporaryGroups has groups that ana may request, and one that she may not.
const temporaryGroups = `
---
{kind: TemporaryGroup, name: oncall, requesters: [dev/engineering], approvers: [dev/finance], max: 1h}
---
{kind: TemporaryGroup, name: fire, requesters: [dev/engineering], self_approval: true, max: 1h, webhook: {secret: s}}
---
{kind: TemporaryGroup, name: secret-group, requesters: [dev/finance], approvers: [dev/finance], max: 1h}
`

func route(name, fields string) string {
	return fmt.Sprintf("\n---\n{kind: Route, name: %s, hosts: [%[1]s.localhost], identity_providers: [dev], %s}", name, fields)
}

func sshRoute(name, fields string) string {
	return route(name, `upstreams: [{url: "ssh://a:22", `+serverKey+`}], `+fields)
}

func postgresRoute(name, fields string) string {
	return route(name, `upstreams: [{url: "postgres://a:5432"}], `+fields)
}

// anaWith returns ana's browser in a mesh with additional resources.
func anaWith(t testing.TB, yaml string) *user {
	mesh := newTestMesh(t)
	mesh.apply(mesh.yaml() + temporaryGroups + yaml)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))
	return u
}

func (u *user) read(path string) string { return body(u.mesh.t, u.get(u.mesh.url("us", "auth", path))) }

func (u *user) applications() (list loginapi.Applications) {
	u.mesh.t.Helper()
	if err := json.Unmarshal([]byte(u.read(login.PathApplications)), &list); err != nil {
		u.mesh.t.Fatal(err)
	}
	return list
}

// accessLines describes the access to the application "app", with one line for each command.
func accessLines(list loginapi.Applications) (lines []string) {
	for _, a := range list.Applications {
		if a.Name != "app" {
			continue
		}
		for _, access := range a.Access {
			commands := access.Commands
			if a.URL != "" {
				commands = []string{a.Type}
			}
			for _, line := range commands {
				if len(access.Servers) > 0 {
					line += " on " + strings.Join(access.Servers, ",")
				}
				if access.Request != "" {
					line += " with " + access.Request
				}
				if access.StepUp != "" {
					line += " after " + access.StepUp
				}
				lines = append(lines, line)
			}
		}
	}
	return lines
}

// In each case, the names that ana must not learn contain "secret".
func TestListAndPortalShowOnlyWhatUserCanUseOrRequest(t *testing.T) {
	t.Parallel()
	const (
		fleet   = "identity_providers: [dev]\n"
		psql    = "iapmesh connect app.localhost:5432 -- psql -U "
		website = "answer: {status: 200}, "
		own     = "personal_accounts: {provider: dev, domain: example.com}"
	)

	for name, test := range map[string]struct {
		yaml  string
		want  []string
		opens []string // of the group oncall
	}{
		"accounts of other groups and of deny rules": {
			yaml: sshRoute("app", `ssh: {accounts: [secret-a, deploy, secret-b, secret-c, app-1, app-secret]},
				allow: [{groups: [dev/engineering], accounts: [deploy, secret-c, app-*]},
					{groups: [dev/finance], accounts: [secret-a]}, {groups: [temporary/secret-group]}],
				deny: [{accounts: [secret-c, app-secret]}]`),
			want: []string{"ssh app-1@app.localhost", "ssh deploy@app.localhost"},
		},
		"a connection without any account": {
			yaml: postgresRoute("secret-db", `postgres: {accounts: {secret-a: s}},
				allow: [{authenticated: true}], deny: [{groups: [dev/engineering], accounts: [secret-a]}]`),
		},
		"accounts that a request adds": {
			yaml: postgresRoute("app", `postgres: {accounts: {reader: s, owner: s, secret-a: s}, databases: [orders, hr]},
				allow: [{authenticated: true, accounts: [reader]},
					{groups: [temporary/oncall, temporary/fire], accounts: [reader, owner]}]`),
			want:  []string{psql + "reader orders", psql + "owner orders with oncall", psql + "owner orders with fire"},
			opens: []string{"app"},
		},
		"step-up": {
			yaml: sshRoute("app", `ssh: {accounts: [deploy, admin, root, secret-a]}, allow: [
				{authenticated: true, accounts: [deploy]}, {authenticated: true, accounts: [admin], mfa: 1h},
				{groups: [temporary/oncall], accounts: [root], mfa: 1h}, {groups: [dev/finance], mfa: 1h}]`),
			want: []string{"ssh deploy@app.localhost", "ssh admin@app.localhost after mfa",
				"ssh root@app.localhost with oncall after mfa"},
			opens: []string{"app"},
		},
		"a personal account": {
			yaml: sshRoute("app", `ssh: {accounts: [admin], `+own+`}, allow: [{authenticated: true, accounts: [(own), admin]}]`),
			want: []string{"ssh ana@app.localhost", "ssh admin@app.localhost"},
		},
		"a personal account that no rule grants": {
			yaml: sshRoute("app", `ssh: {accounts: [admin], `+own+`}, allow: [{authenticated: true}]`),
			want: []string{"ssh admin@app.localhost"},
		},
		"a personal account that is denied by its name, or belongs to another domain": {
			yaml: sshRoute("secret-a", `ssh: {`+own+`}, allow: [{authenticated: true, accounts: [(own)]}], deny: [{accounts: [ana]}]`) +
				sshRoute("secret-b", `ssh: {personal_accounts: {provider: dev, domain: example.org}},
					allow: [{authenticated: true, accounts: [(own)]}]`),
		},
		"a fleet": {
			yaml: fleetRoute("app", fleet+`ssh: {accounts: [deploy, root, secret-a]}
allow:
- {authenticated: true, servers: web-*, accounts: [deploy, root]}
- {groups: [temporary/oncall], servers: [db-1, web-2], accounts: [root]}
- {groups: [dev/finance]}
deny: [{servers: web-secret}, {servers: web-1, accounts: [root]}]`, "web-2", "web-1", "web-secret", "web-secret-b", "db-1", "secret-1") +
				`---
{kind: Route, name: secret-route, hosts: [web-secret-b.app.localhost], upstreams: [{url: "tcp://a:22"}]}`,
			want: []string{"ssh deploy@web-1.app.localhost on web-1,web-2", "ssh root@web-2.app.localhost on web-2",
				"ssh root@db-1.app.localhost on db-1 with oncall"},
			opens: []string{"app"},
		},
		"a fleet with a template": {
			yaml: fleetRoute("app", fleet+`ssh: {accounts: [deploy, logs, root, secret-a]}
allow:
- {authenticated: true, servers: [web-*, zone-1], accounts: [deploy]}
- {authenticated: true, accounts: [logs]}
- {groups: [temporary/oncall], servers: [db-*, zone-1], accounts: [deploy, logs]}
- {groups: [dev/finance], servers: [secret-1, web-secret-2]}
deny: [{servers: [web-secret, web-secret-*]}]`, "*"),
			want: []string{"ssh deploy@zone-1.app.localhost on zone-1,web-*", "ssh logs@SERVER.app.localhost on *",
				"ssh deploy@db-SERVER.app.localhost on db-* with oncall"},
			opens: []string{"app"},
		},
		"a fleet that needs a step-up": {
			yaml: fleetRoute("app", fleet+"ssh: {accounts: [a]}\nallow: [{authenticated: true, servers: web-1, mfa: 1h}]",
				"secret-1", "web-1"),
			want: []string{"ssh a@web-1.app.localhost on web-1 after mfa"},
		},
		"routes that a group does not open for the user": {
			yaml: route("secret-denies", website+"allow: [{groups: [dev/finance]}], deny: [{groups: [temporary/oncall]}]") +
				route("secret-denied", website+"allow: [{groups: [temporary/oncall]}], deny: [{groups: [dev/engineering]}]") +
				route("secret-others", website+"allow: [{groups: [temporary/secret-group]}]") +
				strings.Replace(route("secret-provider", website+"allow: [{groups: [temporary/oncall]}]"), "[dev]", "[other]", 1) +
				sshRoute("secret-ssh", "ssh: {accounts: [a]}, allow: [{groups: [temporary/oncall]}], deny: [{accounts: [a]}]") +
				route("app", website+"allow: [{groups: [temporary/oncall]}]") +
				route("part", website+"allow: [{groups: [temporary/oncall], methods: POST, paths: [/release/]}]"),
			want:  []string{"web with oncall"},
			opens: []string{"app", "part"},
		},
		"routes without a tile": {
			yaml: route("secret-api", website+"api: true, allow: [{authenticated: true}]") +
				"\n---\n{kind: Route, name: secret-plain, hosts: [secret.localhost], " + website + "allow: [{anyone: true}]}",
		},
		"names that a shell or psql would interpret": {
			yaml: postgresRoute("app", `postgres: {accounts: {'corp\a$b': s}, databases: ["host=it's"]}, allow: [{authenticated: true}]`),
			want: []string{psql + `'corp\a$b' 'dbname='\''host=it\'\''s'\'''`},
		},
		"MySQL": {
			yaml: route("app", `upstreams: [{url: "mysql://a:3306"}], mysql: {accounts: {reader: s, secret-a: s}},
				allow: [{authenticated: true, accounts: [reader]}]`),
			want: []string{"iapmesh connect app.localhost:3306 -- mysql -u reader"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u := anaWith(t, test.yaml)

			list := u.applications()
			if diff := cmp.Diff(test.want, accessLines(list)); diff != "" {
				t.Errorf("access (-want +got):\n%s", diff)
			}
			if len(list.Groups) != 2 || !slices.Equal(list.Groups[1].Opens, test.opens) {
				t.Errorf("groups = %+v, want fire, and oncall for %q", list.Groups, test.opens)
			}

			want := []string{"iapmesh login auth.localhost:" + u.mesh.port("us")}
			for _, a := range list.Applications {
				want = append(want, a.Setup)
				for _, access := range a.Access {
					want = append(append(want, access.StepUpCommand), access.Commands...)
				}
			}
			want = slices.DeleteFunc(want, func(command string) bool { return command == "" })
			if got := findAll(`class="copy"><code>([^<]*)`, u.read("/")); !slices.Equal(got, want) {
				t.Errorf("commands in the portal = %q, want the commands that the list returns: %q", got, want)
			}

			for _, path := range []string{login.PathApplications, "/", "/.iapmesh/routes?q=secre", "/.iapmesh/access/oncall"} {
				if leaked := findAll(`(.{0,40}secret.{0,40})`, html.UnescapeString(u.read(path))); leaked != nil {
					t.Errorf("%s contains %q, want no name that ana can neither use nor request", path, leaked)
				}
			}
		})
	}
}

// The list evaluates one login for each class of servers and accounts. Every other login must agree.
func TestListAgreesWithDecisionForEveryServerAndAccount(t *testing.T) {
	t.Parallel()
	servers := []string{"db-1", "db-2", "web-1", "web-10", "web-2", "web-eu"}
	accounts := []string{"app-a", "app-b", "deploy", "logs", "root"}
	yaml := fleetRoute("app", "identity_providers: [dev]\nssh: {accounts: ["+strings.Join(accounts, ", ")+`]}
allow:
- {authenticated: true, servers: web-*, accounts: [app-*, logs]}
- {groups: [dev/engineering], servers: [db-1, web-1*], accounts: [deploy, root]}
deny: [{servers: web-10, accounts: [root, app-b]}]`, servers...)
	yaml = strings.Replace(yaml, `{server: "web-eu",`, `{server: "web-eu", region: eu,`, 1)

	for _, forbid := range []string{
		`context.session.region == Region::"eu"`,
		`context has account && context.account like "*o*" && context.http.host like "*-2.app.localhost"`,
		`context has account && [context.account, context.http.host].containsAny(["logs", "db-1.app.localhost"])`,
	} {
		u := anaWith(t, yaml+"---\nkind: Policy\nname: p\ncedar: |\n  @id(\"p\") forbid (principal, action, resource) when { "+forbid+" };\n")

		var got, want []string
		for _, a := range u.applications().Applications {
			for _, access := range a.Access {
				for _, account := range access.Accounts {
					for _, server := range access.Servers {
						got = append(got, account+"@"+server)
					}
				}
			}
		}

		view := u.mesh.views.Load()
		for _, account := range accounts {
			for _, server := range servers {
				d, err := target.Predict(view.Config, policy.Request{
					Principal: identity.Identity{Subject: "dev/ana", Groups: []string{"dev/engineering"}},
					Method:    http.MethodConnect, Host: server + ".app.localhost", Operation: policy.Operation{Account: account},
					SourceIP: netip.MustParseAddr("127.0.0.1"), Region: "us", Now: time.Now(),
				}, "/.iapmesh/tcp/22", view.HasProxy)
				if err != nil {
					t.Fatal(err)
				}
				if d.Allow {
					want = append(want, account+"@"+server)
				}
			}
		}

		slices.Sort(got)
		if len(want) == 0 || !slices.Equal(got, want) {
			t.Errorf("with the forbid %s: logins = %q, want %q", forbid, got, want)
		}
	}
}

func TestListOfApplicationsNeedsSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.expectPage(mesh.user().get(mesh.url("us", "auth", login.PathApplications)), http.StatusForbidden,
		"Your session has ended")
}
