package e2e_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestSingleSignOnGiteaLogsInMeshUser(t *testing.T) {
	r := startRecipe(t, "Gitea", "git")
	if r == nil {
		return
	}
	r.env = append(r.env, "GITEA_WORK_DIR="+r.workDir, "GITEA_I_AM_BEING_UNSAFE_RUNNING_AS_ROOT=true")
	r.appendTo("app.ini", r.block("ini\n")+`
[database]
DB_TYPE = sqlite3
[cron.update_checker]
ENABLED = false
[picture]
DISABLE_GRAVATAR = true
`)
	r.start()
	const user = `document.querySelector(".user-menu .header strong")?.textContent`
	const csrf = "const _csrf = config.csrfToken\n"

	r.signIn("ana", "/-/admin/users")
	r.await("ana", user)
	r.reads("User Account Management")
	r.expect("create a wiki page", "200", csrf+`
		await post("/repo/create", {_csrf, uid: 1, repo_name: "notes", private: "on"})
		const page = {_csrf, title: "CI/CD notes", content: "Deploy on Mondays"}
		return (await post("/ana/notes/wiki?action=_new", page)).status`)
	r.visits(r.url("/ana/notes/wiki/CI%2FCD-notes"))
	r.reads("Deploy on Mondays")
	r.run("gitea admin user change-password --config app.ini --username ana --password old-password " +
		"--must-change-password=false")

	r.changeUser("/user/settings")
	r.await("bob", user)
	r.reads("bob@example.com")
	r.expect("open ana's private repository", "404", `return (await fetch("/ana/notes")).status`)
	r.expect("send a username header", "403",
		`return (await fetch("/-/admin", {headers: {"X-WEBAUTH-USER": "ana"}})).status`)
	r.expect("use ana's password", "403", `
		const headers = {Authorization: "Basic " + btoa("ana:old-password")}
		return (await fetch("/api/v1/user", {headers})).status`)

	// Gitea's first page after a change of user has the previous user's CSRF token.
	r.visits(r.url("/user/settings"))
	r.expect("submit a form after the session has expired", "true", csrf+`
		await new Promise(resolve => setTimeout(resolve, 3000))
		const fields = new FormData(document.querySelector("#full_name").form)
		fields.set("full_name", "Bob O.")
		const page = await post("/user/settings", fields)
		return (await page.text()).includes("Bob O.")`)
	r.expect("take a colleague's name", "404", csrf+`
		await post("/user/settings", {_csrf, name: "carol"})
		await post("/org/create", {_csrf, org_name: "carol", visibility: 0})
		return (await fetch("/carol")).status`)
	r.expect("take a colleague's address", "404", csrf+`
		return (await post("/user/settings/account/email", {_csrf, email: "carol@example.com"})).status`)

	expectNoInheritedGiteaSession(r)

	r.does("open the user menu and sign out",
		chromedp.Click(`.navbar-right .dropdown:has(.user-menu)`),
		chromedp.Click(`.user-menu [data-url="/user/logout"]`),
	)
	r.expectSignOut()
}

// expectNoInheritedGiteaSession sends Gitea ana's cookies together with a username that Gitea rejects, as a
// proxy would after a change of user. That user must not inherit ana's session.
func expectNoInheritedGiteaSession(r *recipe) {
	open := func(username string, cookies []*http.Cookie) *http.Response {
		request := must.Get(http.NewRequestWithContext(r.t.Context(), http.MethodGet,
			"http://"+r.upstream()+"/user/settings", nil))
		request.Header.Set("X-Webauth-User", username)
		for _, c := range cookies {
			request.Header.Set("Cookie", c.Name+"="+c.Value+"; "+request.Header.Get("Cookie")) // the last one wins
		}

		response := must.Get(new(http.Transport).RoundTrip(request))
		must.Do(r.t, response.Body.Close())
		return response
	}

	ana := open("ana", nil)
	if ana.StatusCode != http.StatusOK {
		r.t.Fatalf("ana's settings: status = %d, want 200", ana.StatusCode)
	}

	// Sleep, because polling would keep Gitea's session alive. A real change of user takes longer than this.
	must.Do(r.t, wait.Sleep(r.t.Context(), 3*time.Second))
	if next := open("jose+x", ana.Cookies()); next.StatusCode == http.StatusOK {
		r.t.Error("a user whose name Gitea rejects got 200 with the previous user's cookies, want a refusal")
	}
}

func TestSingleSignOnDjangoLogsInMeshUser(t *testing.T) {
	r := startRecipe(t, "Django", "django")
	if r == nil {
		return
	}
	r.run("django-admin startproject mysite .")
	r.addPython("mysite/middleware.py")
	r.addPython("mysite/settings.py")
	r.appendTo("mysite/urls.py", `
from django.contrib.auth.views import LoginView, LogoutView
from django.http import HttpResponse
from django.template import RequestContext, Template

home = Template("""<p id="user">{{ user.username }}</p>
<form method="post" action="/logout/">{% csrf_token %}<button>Log out</button></form>""")
urlpatterns += [
    path("", lambda request: HttpResponse(home.render(RequestContext(request)))),
    path("login/", LoginView.as_view(template_name="admin/login.html", next_page="/")),
    path("logout/", LogoutView.as_view()),
]
`)
	r.start()
	const user = `document.querySelector("#user")?.textContent`

	r.signIn("ana", "/")
	r.await("ana", user)
	r.visits(r.url("/admin/"))
	r.reads("Site administration")
	r.run(`python manage.py shell -c 'u = User.objects.get(); u.set_password("old-password"); u.save()'`)
	r.visits(r.url("/")) // the new password ended the session, and this starts another
	r.await("ana", user)

	r.changeUser("/")
	r.await("bob", user)
	r.expect("send a username header", "true", `
		const page = await fetch("/", {headers: {"Remote-User": "ana", "Remote_User": "ana"}})
		return (await page.text()).includes(">bob<")`)
	r.expect("use ana's password", "true", `
		const csrfmiddlewaretoken = document.forms[0].csrfmiddlewaretoken.value
		const page = await post("/login/", {csrfmiddlewaretoken, username: "ana", password: "old-password"})
		return (await page.text()).includes("Please enter a correct username and password")`)

	r.does("sign out", chromedp.Click(`form button`))
	r.expectSignOut()
}

func TestSingleSignOnJupyterHubLogsInMeshUser(t *testing.T) {
	r := startRecipe(t, "JupyterHub", "jupyter")
	if r == nil {
		return
	}
	r.addPython("jupyterhub_config.py")
	r.addPython("jupyter_server_config.py")
	// This spawner needs no system accounts, and the servers read their configuration from this directory.
	r.appendTo("jupyterhub_config.py", `
import os
c.JupyterHub.spawner_class = "simple"
c.SimpleLocalProcessSpawner.home_dir_template = os.getcwd() + "/home/{username}"
c.Spawner.environment = {"JUPYTER_CONFIG_PATH": os.getcwd()}
c.Spawner.http_timeout = 120
c.Spawner.args = ["--allow-root", "--LabApp.expose_app_in_browser=True", "--LabApp.news_url=None",
    "--LabApp.extension_manager=readonly", "--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate"]
`)
	r.start()
	const user = `window.jupyterapp?.serviceManager.user.identity?.username`

	r.signIn("ana", "/")
	r.await("ana", user)
	r.expect("run code in a kernel", "42", `
		const kernel = await jupyterapp.serviceManager.kernels.startNew({name: "python3"})
		const reply = await kernel.requestExecute({code: "", user_expressions: {answer: "6*7"}}).done
		return reply.content.user_expressions.answer.data["text/plain"]`)
	r.expect("open the admin page", "200", `return (await fetch("/hub/admin")).status`)

	// Ana's server is still running, and the browser still has its cookie.
	r.changeUser("/user/ana/lab")
	r.reads("403", "You do not have permission to access")
	r.visits(r.url("/"))
	r.await("bob", user)
	r.expect("open the admin page", "403", `return (await fetch("/hub/admin")).status`)

	// Code in a notebook may be able to reach the hub, but a header alone does not sign it in.
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+r.upstream()+"/hub/login", nil)
	if err != nil {
		t.Fatal(err)
	}
	request.Header.Set("Remote-User", "ana")
	response, err := new(http.Transport).RoundTrip(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusForbidden {
		t.Errorf("sign in without an assertion: status = %d, want 403", response.StatusCode)
	}

	r.await("true", `jupyterapp.commands.hasCommand("hub:logout")`)
	r.script(`void jupyterapp.commands.execute("hub:logout"), ""`)
	r.expectSignOut()
}

func TestSingleSignOnSupersetLogsInMeshUserWithRole(t *testing.T) {
	r := startRecipe(t, "Superset", "superset")
	if r == nil {
		return
	}
	r.env = append(r.env, "SUPERSET_HOME="+r.workDir, "SCARF_ANALYTICS=false")
	r.addPython("superset_config.py")
	r.appendTo("superset_config.py", `SECRET_KEY = "a key that is only used by this test"`+"\n")
	r.start()
	const user = `(user => user && [user.username, ...Object.keys(user.roles)])(
		JSON.parse(document.querySelector("#app")?.dataset.bootstrap ?? "{}").user)`

	r.signIn("ana", "/")
	r.await("ana,Admin", user)
	r.reads("Dashboards")

	r.changeUser("/")
	r.await("bob,Gamma", user)
	r.expect("send username and group headers", "bob,Gamma", `
		const headers = {"Remote-User": "ana", "Remote-Groups": "engineering"}
		const {result} = await (await fetch("/api/v1/me/roles/", {headers})).json()
		return [result.username, ...Object.keys(result.roles)]`)
	r.expect("sign in with a password", "403,true", `
		const response = await fetch("/api/v1/security/login", {
			method: "POST",
			headers: {"Content-Type": "application/json"},
			body: JSON.stringify({provider: "db", username: "ana", password: "a-password"}),
		})
		return [response.status, response.headers.has("X-Iapmesh-Response")]`)
	r.expect("open the registration form", "404", `return (await fetch("/register/form")).status`)

	r.visits(r.url("/logout/"))
	r.expectSignOut()
}
