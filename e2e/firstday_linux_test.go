package e2e_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestDeveloperNeedsOnlyOneHostName follows a developer from an empty home directory to a shell and a database,
// with OpenSSH, git, psql and a browser. Every command after the first is pasted from the output before it.
func TestDeveloperNeedsOnlyOneHostName(t *testing.T) {
	t.Parallel()
	d := newDeveloper(t)

	t.Log("the first day takes five commands")
	login := d.opensTerminal("iapmesh login " + d.host)
	d.confirmsSignIn()
	login.shows("get applications")
	list := d.does(d.pastes(login.shown.String(), `iapmesh get applications`))
	d.does(d.pastes(list, `mkdir .*ssh-config.*`))

	ssh := d.pastes(list, `ssh .*deploy@\S+`)
	shell := d.opensTerminal(ssh)
	shell.shows("$ ")
	shell.types(`git init -q --bare shop.git; echo "I am $USER"`, "I am deploy")

	psql := d.pastes(list, `iapmesh connect db\..* psql .*`)
	d.queries(d.opensTerminal(psql))
	if found := regexp.MustCompile(`root|billing|tcp\.localhost`).FindString(list); found != "" {
		t.Errorf("the list names %q, which ana can neither use nor request:\n%s", found, list)
	}

	t.Log("once the login has ended, ssh alone is enough")
	d.endsLogin()
	shell = d.opensTerminal(ssh)
	d.confirmsSignIn()
	shell.shows("$ ")
	shell.types(`echo "$USER again"`, "deploy again")

	t.Log("so is psql")
	d.endsLogin()
	database := d.opensTerminal(psql)
	d.confirmsSignIn()
	d.queries(database)

	t.Log("without a terminal, git fails with the command to run")
	d.endsLogin()
	d.fails("git ls-remote "+deploy+":shop.git", "iapmesh login ")

	t.Log("twenty clones share one tab")
	d.write("clones.sh", "seq 20 | xargs -P 20 -I @@ git clone -q "+deploy+":shop.git clone-@@; echo \"status $?\"")
	clones := d.opensTerminal("sh clones.sh")
	d.confirmsSignIn()
	clones.shows("status 0")
	if tabs := d.tabs(); len(tabs) != d.confirmed {
		t.Errorf("%d sign-ins opened %d tabs, want one each", d.confirmed, len(tabs))
	}
}

// developer is ana at a new computer.
type developer struct {
	*sshStory
	browser   *browser
	host      string // all that she has been told
	confirmed int    // the number of sign-ins so far
}

func newDeveloper(t *testing.T) *developer {
	t.Helper()
	chromium, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}

	db := startPostgresStory(t, debianPostgres(t))
	db.sql("CREATE DATABASE orders")
	s := startSSHStoryIn(t, func(testing.TB) *harness.DevMesh { return db.mesh }, "")
	s.applies(db.guideRoute)

	home := filepath.Join(s.dir, "ana")
	s.env = append(s.env, "HOME="+home, "XDG_CONFIG_HOME="+home+"/.config", "IAPMESH_PROFILE=", "DISPLAY=:0", "CI=",
		"PAGER=cat", "PATH="+s.dir+"/bin:"+db.programs+":"+os.Getenv("PATH"))
	s.does("mkdir ana; ln -sf ana/.ssh/config config")

	host := strings.TrimPrefix(s.In("eu-west").URL(s.Hosts.Echo, ""), "https://")
	d := &developer{sshStory: s, browser: openBrowser(t, s.DevMesh, chromium), host: host}
	d.recordsTabs()
	return d
}

// recordsTabs installs an xdg-open that appends each URL to a file, for confirmsSignIn to open.
func (d *developer) recordsTabs() {
	d.t.Helper()
	d.does(`touch tabs; printf '#!/bin/sh\necho "$1" >>%s/tabs\n' "$PWD" >bin/xdg-open; chmod +x bin/xdg-open`)
}

// pastes returns the command that a pattern finds in the output of an earlier command.
func (d *developer) pastes(output, pattern string) string {
	d.t.Helper()
	command := regexp.MustCompile(pattern).FindString(output)
	if command == "" {
		d.t.Fatalf("found no command like %q in:\n%s", pattern, output)
	}
	return command
}

func (d *developer) tabs() []string {
	d.t.Helper()
	text, err := os.ReadFile(filepath.Join(d.dir, "tabs"))
	must.Do(d.t, err)
	return strings.Fields(string(text))
}

// confirmsSignIn waits for the next tab, signs in at the identity provider, and confirms.
func (d *developer) confirmsSignIn() {
	d.t.Helper()
	harness.Eventually(d.t, harness.DoneWithin, "a tab opens", func() error {
		if n := len(d.tabs()); n <= d.confirmed {
			return fmt.Errorf("%d tabs have opened", n)
		}
		return nil
	})

	ana, b := d.User("ana"), d.browser
	b.visits("about:blank")
	b.forgetsCookies(true)
	b.visits(d.tabs()[d.confirmed])
	b.arrives(d.Provider.Issuer + "/login")
	b.does("sign in",
		chromedp.SendKeys(`input[name="username"]`, ana.Username),
		chromedp.SendKeys(`input[name="password"]`, ana.Password),
		chromedp.Click(`button[type="submit"]`),
	)
	b.reads("Sign in to the CLI?")
	b.does("confirm", chromedp.Click(`form button`))
	d.confirmed++
}

func (d *developer) queries(psql *sshTerminal) {
	d.t.Helper()
	psql.shows("orders=> ")
	psql.types("SELECT current_user || ' in ' || current_database();", "reader in orders")
}

// endsLogin stands in for a night: the mesh no longer accepts the login that the CLI has stored.
func (d *developer) endsLogin() {
	d.t.Helper()
	d.Run("revoke", "user", d.User("ana").Username, "--wait")

	// Providers report whole seconds, so a sign-in in the same second would have to be repeated.
	<-time.After(time.Second)
}
