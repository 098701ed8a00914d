package access_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func fleetRoutes(servers, fields string) string {
	text := settings + "---\nkind: Route\nname: fleet\nhosts: ['*.ssh.example.com']\nidentity_providers: [okta]\nupstreams:\n"
	for name := range strings.FieldsSeq(servers) {
		text += "- {server: '" + name + "', url: 'ssh://" + name + ".internal:22', host_key: ssh-ed25519 " +
			"AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl}\n"
	}
	return text + fields + "\n"
}

const (
	threeServers      = "db-1 web-1 web-2"
	allowAnaOnServers = "ssh: {accounts: [deploy]}\nallow: [{users: [okta/ana], servers: "
	ownAccounts       = "ssh: {accounts: [deploy], personal_accounts: {provider: okta, domain: example.com}}\n"
)

func TestListAccessHonorsSSHServersAndPersonalAccounts(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ servers, fields, want string }{
		{threeServers, allowAnaOnServers + "[web-*]}]", "depends fleet#0 on server web-*"},
		{"*", allowAnaOnServers + "[web-*, db-1]}]", "depends fleet#0 on server db-1 or web-*"},
		{threeServers, allowAnaOnServers + "[web-*]}]\ndeny: [{servers: web-1}]", "depends fleet#0 on server web-* fleet!0 on server web-1"},
		{threeServers, allowAnaOnServers + "[web-*]}]\ndeny: [{servers: [web-1, web-2]}]", "no"},
		{threeServers, ownAccounts + "allow: [{users: [okta/ana], accounts: (own)}]", "depends fleet#0 with account (own)"},
		{threeServers, strings.Replace(ownAccounts, "example.com", "example.org", 1) +
			"allow: [{users: [okta/ana], accounts: (own)}]", "no"},
	} {
		m := newMesh(t, fleetRoutes(tc.servers, tc.fields))
		m.signIn("ana@example.com", identity.Identity{Subject: "okta/ana"})
		got := formatAccess(m.listAccess(t, &iapmeshv1.ListAccessRequest{User: "okta/ana"}))[0]
		if !strings.HasPrefix(got, "fleet: "+tc.want) || strings.HasSuffix(got, "!") != (tc.want == "no") {
			t.Errorf("route with %s: access = %s, want %q", tc.fields, got, tc.want)
		}
	}
}

func TestAccessShowsOwnAccountOnlyToUsersWhoHaveOne(t *testing.T) {
	t.Parallel()
	m := newMesh(t, fleetRoutes("*", ownAccounts+
		"allow: [{groups: [okta/sre], accounts: [(own), deploy]}, {groups: [okta/eng], accounts: [(own)]}]"))

	for _, tc := range []struct{ email, group, want string }{
		{"ana@example.com", "okta/sre", "with account (own) or deploy"},
		{"bob@example.org", "okta/sre", "with account deploy"},
		{"admin@example.com", "okta/sre", "with account deploy"},
		{"eve@example.org", "okta/eng", "no personal account: they have no verified address at example.com"},
	} {
		m.signIn(tc.email, identity.Identity{Subject: "okta/" + tc.email, Groups: []string{tc.group}})
		row := m.listAccess(t, &iapmeshv1.ListAccessRequest{User: tc.email}).Access[0]

		got := row.Reason
		for _, term := range row.Terms {
			got += strings.Join(term.When, ", ")
		}
		if !strings.HasSuffix(got, tc.want) {
			t.Errorf("%s: conditions or reason = %q, want the suffix %q", tc.email, got, tc.want)
		}
	}
}

func TestGroupMembersGetDifferentAccessByPersonalAccount(t *testing.T) {
	t.Parallel()
	m := newMesh(t, fleetRoutes("*", ownAccounts+"allow: [{groups: [okta/eng], accounts: (own)}]\ndeny: [{accounts: d*}]"))
	for _, name := range []string{"admin", "ana", "bob+x", "dan", "eve"} {
		m.signIn(name+"@example.com", identity.Identity{Subject: "okta/" + name, Groups: []string{"okta/eng"}})
	}

	var got []string
	for _, u := range m.listAccess(t, &iapmeshv1.ListAccessRequest{Route: "fleet"}).Users {
		got = append(got, u.Subject)
	}
	if d := cmp.Diff([]string{"okta/ana", "okta/eve"}, got); d != "" {
		t.Error(d)
	}

	if got := formatAccess(m.listAccess(t, &iapmeshv1.ListAccessRequest{Groups: []string{"okta/eng"}}))[0]; !strings.Contains(got, "depends") {
		t.Errorf("access for an unspecified member of the group = %s, want \"depends\"", got)
	}
}

func TestPreviewReportsChangesToSSHServers(t *testing.T) {
	t.Parallel()
	web := fleetRoutes(threeServers, allowAnaOnServers+"[web-*]}]")
	for _, tc := range []struct{ before, after, want string }{
		{web, fleetRoutes(threeServers+" web-3", allowAnaOnServers+"[web-*]}]"), "+web-3"},
		{web, fleetRoutes(threeServers+" db-2", allowAnaOnServers+"[web-*]}]"), ""},
		{web, fleetRoutes("db-1 web-1", allowAnaOnServers+"[web-*]}]"), "-web-2"},
		{web, fleetRoutes(threeServers, allowAnaOnServers+"[web-1*]}]"), "-web-2"},
		{web, fleetRoutes(threeServers, allowAnaOnServers+"[web-*, db-1]}]"), "+db-1"},
		{web, web + "deny: [{servers: web-2}]", "-web-2"},
		{web, fleetRoutes("*", allowAnaOnServers+"[web-*]}]"), "+web-any"},
		{fleetRoutes("*", allowAnaOnServers+"[web-*]}]"), fleetRoutes("*", allowAnaOnServers+"[web-1*]}]"), "-web-any"},
	} {
		l := leaderWithStaff(t, tc.before)
		p, err := l.client().Preview(t.Context(), l.dryRun(t, tc.after), 0)
		if err != nil {
			t.Fatal(err)
		}

		got := strings.NewReplacer("fleet: 1 user: ana@example.com: CONNECT ", "",
			".ssh.example.com:22 with account deploy", "").Replace(strings.Join(effects(p)[1:], " "))
		if got != tc.want {
			t.Errorf("change from\n%s\nto\n%s\nhas the effects %q, want %q",
				tc.before[len(settings):], tc.after[len(settings):], got, tc.want)
		}
	}
}

func TestExplainSuggestsNoGroupForAnotherUsersAccount(t *testing.T) {
	t.Parallel()
	l := newLeader(t, fleetRoutes("*", ownAccounts+"allow: [{groups: [okta/sre]}]"))
	l.log.records = []audit.Record{groupsRecord(6 * time.Hour), l.allowed(refused("refused: the account is not in ssh.accounts, and the user's own is ana"), func(r *audit.Record) {
		r.Route, r.Method, r.Host, r.Path = "fleet", "CONNECT", "web-1.ssh.example.com:22", ""
		r.Detail = map[string]string{"account": "bob"}
	})}

	e, err := l.client().Explain(t.Context(), requestID)
	all, _ := json.Marshal(e)
	if err != nil || !strings.Contains(string(all), "No rule or group can allow this login") ||
		strings.Contains(string(all), "add them to") || strings.Contains(e.Headline, "okta/sre") {
		t.Errorf("Explain = %s, %v; want it to say that no rule or group can allow the login, and to suggest no group",
			all, err)
	}
}

func TestExplainReportsWhySSHLoginFailed(t *testing.T) {
	t.Parallel()
	l := newLeader(t, fleetRoutes("*", allowAnaOnServers+"[web-*]}]"))
	login := l.allowed(func(r *audit.Record) {
		r.Route, r.Method, r.Host, r.Path = "fleet", "CONNECT", "web-1.ssh.example.com:22", ""
		r.Policies, r.Detail = []string{"fleet#0"}, map[string]string{"account": "deploy"}
	})
	l.log.records = []audit.Record{groupsRecord(6 * time.Hour), login,
		{Kind: audit.KindOutcome, Time: login.Time, RequestID: requestID, Node: login.Node, Reason: "no certificate"}}

	if e, err := l.client().Explain(t.Context(), requestID); err != nil || !strings.Contains(strings.Join(e.Notes, " "), "no certificate") {
		t.Errorf("Explain = %+v, %v; want a note with the reason \"no certificate\"", e, err)
	}
}
