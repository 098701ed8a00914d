package console_test

import (
	"context"
	"fmt"
	"html"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// submitsForm loads a form, submits it with the given fields, and returns the preview.
func (a *consoleUser) submitsForm(path string, fields ...string) consolePage {
	a.t.Helper()
	return a.posts(path, append(fields, "version", a.sees(path, "Preview the").field(a.t, "version"))...)
}

// confirmsPreview presses the apply button.
func (a *consoleUser) confirmsPreview(preview consolePage) consolePage {
	a.t.Helper()
	return a.posts("/access/change", a.confirmation(preview)...)
}

// confirmation returns the fields that the apply button sends.
func (a *consoleUser) confirmation(preview consolePage) []string {
	a.t.Helper()
	fields := []string{"do", "apply", "reason", "<b>why</b>"}
	for _, name := range []string{"again", "bases", "delete", "next", "reason_prefix", "export"} {
		fields = append(fields, name, preview.field(a.t, name))
	}
	return fields
}

// appliesPreview confirms a preview, waits until the change is in force, and returns the resulting page.
func (a *consoleUser) appliesPreview(preview consolePage, words ...string) consolePage {
	a.t.Helper()
	page := a.confirmsPreview(preview).formSays(a.t, http.StatusSeeOther)
	return a.sees(page.Header.Get("Location"), append(words, "in force on 1 of 1")...)
}

// formSays checks the page's status, and that its text or markup contains all the given words.
func (p consolePage) formSays(t *testing.T, status int, words ...string) consolePage {
	t.Helper()
	for _, w := range append(words, "") {
		if p.StatusCode != status || !strings.Contains(p.text+p.html, w) {
			t.Fatalf("want status %d and the text %q, got %s: %s", status, w, p.Status, p.text)
		}
	}
	return p
}

// applicationInput returns valid input for the new-application form. The console uses the first value of
// each field, so fields override the defaults.
func applicationInput(fields ...string) []string {
	return append(fields, "name", "wiki", "host", "wiki.localhost", "upstream", "http://127.0.0.1:1",
		"provider", "dev", "group", "dev/finance")
}

var (
	fieldError = regexp.MustCompile(`id="(\w+)-error">([^<]*)`)
	yamlPath   = regexp.MustCompile(`(?m)^(\w+[_.[]\w|(Url|Ca|Hosts|Assertion|For|Contact)\b)`)
)

func TestAddApplicationFormValidatesInputAndCreatesRoute(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	valid := map[string][]string{
		"database": {"upstream", "postgres://127.0.0.1:1", "accounts", "reader", "secret", "db-reader"},
		"ssh": {"upstream", "ssh://127.0.0.1:1", "accounts", "deploy, root",
			"host_key", "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"},
	}
	submit := func(kind string, fields ...string) consolePage {
		return a.submitsForm("/access/new?type="+kind, applicationInput(append(fields, valid[kind]...)...)...)
	}

	for _, tc := range []struct{ kind, field, value string }{
		{"web", "name", "billing"}, {"web", "name", `"><b>`}, {"web", "host", "billing.localhost"},
		{"web", "host", "auth.localhost"}, {"web", "host", "console.localhost"}, {"web", "group", "dev/a, dev/b"},
		{"web", "host", "https://wiki/page"}, {"web", "upstream", "ssh://127.0.0.1:1"},
		{"web", "upstream", "http://127.0.0.1:1/path"}, {"web", "ca", "nonsense"}, {"web", "group", "finance, ops"},
		{"ssh", "host_key", "nonsense"}, {"ssh", "accounts", "a<b"},
		{"database", "accounts", "a<b"}, {"database", "databases", "*"}, {"database", "secret", "Not A Name"},
		{"web", "upstream", "127.0.0.1:99999"}, {"web", "upstream", "28100"},
		{"web", "groups_header", "Remote Groups"}, {"web", "groups_header", "Cookie"}, {"web", "username_header", "REMOTE_USER"},
		{"web", "username_header", "Remote-User"},
		{"web", "for", strings.Repeat("a", 251)}, {"ssh", "contact", strings.Repeat("a", 251)},
		{"web", "group", "dev/*"}, // refused by the leader
	} {
		page := submit(tc.kind, tc.field, tc.value)
		marked := fieldError.FindAllStringSubmatch(page.html, -1)
		page.formSays(t, http.StatusBadRequest, html.EscapeString(tc.value), `value="dev" selected`)
		if len(marked) != 1 || marked[0][1] != tc.field || yamlPath.MatchString(marked[0][2]) {
			t.Errorf("%s=%s: field errors = %q, want one at that field, without a YAML path", tc.field, tc.value, marked)
		}
	}
	pasted := submit("ssh", "host_key", "-----BEGIN OPENSSH PRIVATE KEY-----\r\nTOPSECRET\r\n")
	if strings.Contains(pasted.formSays(t, http.StatusBadRequest, `id="host_key-error"`).html, "TOPSECRET") {
		t.Error("the error page echoes the pasted private key, want it omitted")
	}

	submit("ssh").formSays(t, http.StatusOK, "- root")
	submit("database", "upstream", "mysql://127.0.0.1:1").formSays(t, http.StatusOK, "+mysql:")
	database := submit("database").formSays(t, http.StatusOK, "+postgres:", "databases:", "iapmesh set secret db-reader")
	submit("database", "databases", "orders, sales").formSays(t, http.StatusOK, "- orders", "- sales")
	submit("database", "databases", "orders", "upstream", "mysql://127.0.0.1:1").
		formSays(t, http.StatusBadRequest, `id="databases-error"`)
	submit("web", "do", "edit").formSays(t, http.StatusOK, "<h1>Add a web application", `value="wiki.localhost"`)
	web := submit("web", "host", "https://wiki.localhost/", "for", "the finance team", "contact", "Carol").
		formSays(t, http.StatusOK, "<h1>Review this change</h1>", "Who gains", "Download the YAML", "+for: the finance team", "+contact: Carol")
	a.posts("/access/change/download", "again", web.field(t, "again")).formSays(t, http.StatusOK, "name: wiki\n")
	a.appliesPreview(web, "Finish setting up wiki", "DNS", "Certificate To do", "Upstream To do")
	a.confirmsPreview(web).formSays(t, http.StatusSeeOther) // the second half of a double click
	if other := a.sees("/access/route/echo/setup", "DNS Done"); strings.Contains(other.text, "covers wiki") {
		t.Errorf("the setup page of echo shows a problem of the route wiki: %s", other.text)
	}
	a.sees("/access/new?type=database", "iapmesh set secret NAME --region REGION")
	a.sees("/access/resources/IdentityProvider/dev", "iapmesh set secret ")

	// The name was free when the database was previewed.
	a.confirmsPreview(database).formSays(t, http.StatusConflict, "This preview is out of date")

	a.appliesPreview(submit("ssh", "name", "shell", "host", "shell.localhost"))
	a.submitsForm("/access/route/shell/grant", "group", "dev/ops", "accounts", "a*b").
		formSays(t, http.StatusBadRequest, `id="accounts-error"`)
}

func TestRouteFormsChangeAccessDeleteRouteAndUndoDeletion(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	const route, editor = "/access/route/billing", "/access/resources/Route/billing"
	admitted := func(path string, want bool) {
		t.Helper()
		mesh.Eventually(fmt.Sprint("access to ", path, " is ", want),
			func() bool { return a.at.Admits(ana, "billing.localhost", path) == want })
	}

	admitted("/", false)
	mesh.Eventually("a known user's group is suggested",
		func() bool { return strings.Contains(a.get(route+"/grant").html, `<option value="dev/engineering">`) })
	a.appliesPreview(a.submitsForm(route+"/grant", "group", "dev/engineering"))
	admitted("/admin", true)

	a.appliesPreview(a.submitsForm(route+"/require", "mfa", "15m", "path", "/admin/"),
		"/admin requires MFA in the last 15 minutes", "Delete…")
	a.sees("/access", "/admin requires MFA")
	a.sees("/access/user?q="+ana, "/admin requires MFA")
	admitted("/admin", false)
	admitted("/", true)

	a.appliesPreview(a.submitsForm(route+"/revoke", "group", "dev/engineering").
		formSays(t, http.StatusOK, "Who loses", "another allow rule: dev/finance"))
	admitted("/", false)

	a.appliesPreview(a.submitsForm(route+"/grant", "group", ana))
	admitted("/", true)
	a.appliesPreview(a.submitsForm(route+"/revoke", "group", ana).formSays(t, http.StatusOK, "Who loses"))
	admitted("/", false)

	a.submitsForm("/access/route/echo/revoke", "group", "dev/engineering").
		formSays(t, http.StatusBadRequest, `id="group-error"`, "still allowed by allow rule 1")

	before := a.get(editor+"/download").formSays(t, http.StatusOK, "name: billing").html
	a.appliesPreview(a.submitsForm(editor+"/delete").formSays(t, http.StatusOK, "Policy/billing-require-mfa"))
	a.get(editor).formSays(t, http.StatusNotFound)

	newest := regexp.MustCompile(`/access/history/[\d.]+`).
		FindString(a.sees("/access/history", "delete Route/billing", "<b>why</b>").html)
	a.sees(newest, "-name: billing", ana)
	a.appliesPreview(a.submitsForm(newest))
	a.sees(newest, "already undone")
	exportID := regexp.MustCompile(`# export: \w+`)
	after := a.get(editor + "/download").html
	if exportID.ReplaceAllString(after, "") != exportID.ReplaceAllString(before, "") {
		t.Errorf("billing after undoing its deletion:\n%s\nwant:\n%s", after, before)
	}
}

func TestRemoveAccessListsEveryKindOfRule(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	const revoke = "/access/route/wiki/revoke"
	_, domain, _ := strings.Cut(ana, "@")

	a.appliesPreview(a.submitsForm("/access/new", applicationInput("group", domain, "upstream", "127.0.0.1:1")...).
		formSays(t, http.StatusOK, "http://127.0.0.1:1", "every user with a verified address at "+domain))
	a.appliesPreview(a.submitsForm("/access/route/wiki/grant", "group", "everyone"))
	a.sees(revoke, "Anyone who signs in everyone", "Domains "+domain)

	a.appliesPreview(a.submitsForm(revoke, "group", "everyone"))
	a.appliesPreview(a.submitsForm(revoke, "group", domain).formSays(t, http.StatusOK, "Who loses"))
	a.sees(revoke, "No rule or policy allows access")

	mesh.Apply(`{kind: Service, name: deploy}
---
{kind: Route, name: docs, hosts: [docs.localhost], answer: {status: 200}, identity_providers: [dev],
 allow: [{anyone: true, paths: [/public/]}, {services: [deploy]}]}
---
kind: Policy
name: docs
cedar: '@id("docs-users") permit (principal is User, action, resource == Route::"docs");'`)
	a.sees("/access/route/docs/revoke", "This form cannot change the rules", "without a sign-in", "Services deploy",
		"Cedar policies docs-users")
}

func TestFormsDetectConcurrentChangesAndRefuseViewers(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a, viewer := signIn(t, mesh, mesh.In("eu-west"), ana), signIn(t, mesh, mesh.In("eu-west"), bob)
	const route, editor = "/access/route/billing", "/access/resources/Route/billing"
	forms := map[string][]string{
		route + "/grant": {"group", "dev/engineering"}, route + "/revoke": {"group", "dev/finance"},
		route + "/require": {"mfa", "1h"}, editor: {"yaml", openBilling + "# typed by hand\n"}, editor + "/delete": nil,
	}

	versions, previews := map[string]string{}, map[string]consolePage{}
	for path, fields := range forms {
		versions[path], previews[path] = a.get(path).field(t, "version"), a.submitsForm(path, fields...)
		viewer.sees(path, "Only owners can apply a change")
		viewer.confirmsPreview(previews[path]).formSays(t, http.StatusForbidden)
	}
	viewer.confirmsPreview(a.submitsForm("/access/new", applicationInput()...)).formSays(t, http.StatusForbidden)
	viewer.sees(route+"/setup", "Only operators can run these checks")

	mesh.Apply(openBilling + "title: Theirs\n")
	for path, fields := range forms {
		refused := a.confirmsPreview(previews[path]).formSays(t, http.StatusConflict, "This preview is out of date")
		if path == editor {
			refused.formSays(t, http.StatusConflict, "# typed by hand", "Edit the current Route/billing")
		}
		stale := a.posts(path, append(fields, "version", versions[path])...).
			formSays(t, http.StatusConflict, append(fields, "since you opened the form")...)
		if path == editor && stale.field(t, "version") != versions[path] {
			t.Error("the conflict page of the YAML editor has a new version, so resubmitting would overwrite the other change; want the old version")
		}
	}

	a.posts("/access/resources/Route/deleted", "yaml", "# typed by hand").formSays(t, http.StatusNotFound, "# typed by hand")
	a.submitsForm(editor, "yaml", strings.ReplaceAll(openBilling, "billing", "echo")).
		formSays(t, http.StatusBadRequest, `id="yaml-error"`, "only Route/billing")
	newest := regexp.MustCompile(`/access/history/[\d.]+`).FindString(a.sees("/access/history", "Route/billing").html)
	viewer.confirmsPreview(a.submitsForm(newest)).formSays(t, http.StatusForbidden)
}

func TestFormsWarnAboutResourcesManagedByTerraformOrCI(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	req := &iapmeshv1.ApplyRequest{Owners: map[string]string{"Route/billing": "state"}, Resources: []*iapmeshv1.Resource{
		{Kind: "Route", Name: "billing", Spec: must.Get(resource.Parse("", []byte(openBilling)))[0].JSON},
		{Kind: "Zone", Name: "prod", Spec: []byte(`{"kind":"Zone","name":"prod"}`), Source: "terraform"}}}
	mesh.Eventually("the resources are applied as Terraform", func() bool {
		return mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewConfigServiceClient(conn).Apply(ctx, req, o...)
			return err
		}) == nil
	})

	for _, path := range []string{"route/billing/grant", "route/billing/revoke", "route/billing/require",
		"resources/Route/billing", "resources/Zone/prod/delete"} {
		a.sees("/access/"+path, "is managed by Terraform")
	}
	a.sees("/access/resources", "billing Managed by Terraform", "echo Route")

	const note = "Route/crm is managed by CI (service/deploy)"
	crm, applyAsCI := strings.ReplaceAll(openBilling, "billing", "crm"), signInAsCI(t, mesh)
	applyAsCI(crm)
	a.appliesPreview(a.submitsForm("/access/resources/Route/crm", "yaml", crm+"title: Edited\n"))

	edit := regexp.MustCompile(`history/[\d.]+`).FindString(a.sees("/access/history", "Route/crm").html)
	for _, path := range []string{"route/crm/grant", "route/crm/revoke", "route/crm/require",
		"resources/Route/crm", "resources/Route/crm/delete", edit} {
		a.sees("/access/"+path, note)
	}
	a.sees("/access/resources", "crm Managed by CI", "echo Route")

	// Uploads and forms count as different writers, even for the same person.
	upload := func() consolePage { return a.posts("/access/change", "file", crm+"title: Uploaded\n") }
	a.appliesPreview(upload().formSays(t, http.StatusOK, note))
	a.appliesPreview(a.submitsForm("/access/resources/Route/crm", "yaml", crm+"title: Edited again\n"))
	upload().formSays(t, http.StatusOK, "Refused unless you confirm", "View that change")
}

// signInAsCI returns a function that applies one resource as the Service deploy.
func signInAsCI(t *testing.T, mesh *nodetest.Mesh) func(file string) {
	t.Helper()
	platform := platformtest.Start(t)
	mesh.Apply(fmt.Sprintf("{kind: Service, name: deploy, groups: [apply], "+
		"tokens: [{issuer: %q, ca: %q, claims: {ref: main}}]}", platform.URL, platform.CA))
	mesh.SetConsoleRoles("command_line: true, owners: [dev/engineering, service/apply]")

	token := platform.Pod("iapmesh:admin@"+mesh.Profile().TrustDomain, mesh.Now(), platformtest.Claims{"ref": "main"})
	job := must.Get(adminlogin.New(mesh, mesh.In("eu-west")).Service(t.Context(), "deploy", token))
	client := must.Get(job.Dial())
	client.Patience = nodetest.Patience
	t.Cleanup(func() { client.Close() })

	return func(file string) {
		d := must.Get(resource.Parse("mesh.yaml", []byte(file)))[0]
		req := &iapmeshv1.ApplyRequest{FromFiles: true,
			Resources: []*iapmeshv1.Resource{{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON, Source: d.Source}}}
		mesh.AwaitRollout(must.Get(profile.Unary(t.Context(), client, iapmeshv1.ConfigServiceClient.Apply, req)).Rollout)
	}
}

func TestFormKeepsChangeForRetryWithoutLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	a := signIn(t, mesh, mesh.Follower(), ana)
	preview := a.submitsForm("/access/route/billing/grant", "group", "dev/engineering")

	mesh.Cut(a.at.Name)
	kept := a.postsOnce("/access/change", a.confirmation(preview)...)
	kept.formSays(t, http.StatusServiceUnavailable, "Apply this change again")

	mesh.Heal(a.at.Name)
	mesh.Eventually("the change is applied", func() bool {
		return a.confirmsPreview(kept).StatusCode == http.StatusSeeOther
	})
	a.sees("/access/route/billing", "In group dev/engineering")
}
