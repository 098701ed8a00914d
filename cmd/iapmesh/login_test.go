package main

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// TestEndUserCommandsPassCLIScripts runs the scripts in testdata/users, which test the end-user commands against a mesh with
// an identity provider and an application.
func TestEndUserCommandsPassCLIScripts(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	mesh := nodetest.Start(t, "eu-west")
	mesh.AddNode("us-east", "proxy").AwaitReady()
	runUserScripts(t, mesh, "users")
}

// TestUserCanRequestTemporaryGroupMembershipFromCLI needs its own mesh, because its script counts the users and revokes an approver.
func TestUserCanRequestTemporaryGroupMembershipFromCLI(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west"), "requests")
}

// TestUserListsApplicationsFromCLI needs its own mesh, because its script compares the whole list.
func TestUserListsApplicationsFromCLI(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west"), "applications")
}

// TestCLISignOutEndsSessionThatHasNoRefreshToken needs its own mesh, because its script moves the clock.
func TestCLISignOutEndsSessionThatHasNoRefreshToken(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	mesh := nodetest.Start(t, "eu-west")
	config := strings.Replace(mesh.Configuration(), "name: mesh\n",
		"name: mesh\nconsole: {hosts: [console.example.com], owners: [dev/engineering]}\n", 1)
	mesh.Apply(strings.Replace(config, "oidc:\n", "oidc:\n  access_type: online\n", 1))
	runUserScripts(t, mesh, "online")
}

// TestCLISignsInAutomatically needs its own mesh, because its script revokes the user's sessions.
func TestCLISignsInAutomatically(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west"), "autosignin")
}

func TestCLISignOutIsQueuedWhileThereIsNoLeader(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west", "us-east", "ap-south"), "noleader")
}

func TestCLIWorksWithoutLeader(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west", "us-east", "ap-south"), "offline")
}

func TestIdleCLILoginRetriesUntilLeaderIsElected(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west", "us-east", "ap-south"), "election")
}

func runUserScripts(t *testing.T, mesh *nodetest.Mesh, dir string) {
	params := scriptParams(t)
	params.Dir = filepath.Join("testdata", dir)
	port, postgres, ssh := startUppercaseServer(t), startUppercaseServer(t), startUppercaseServer(t)
	mesh.Apply(fmt.Sprintf(tcpRoutesYAML, port) + fmt.Sprintf(gatewayRoutesYAML, postgres, ssh))

	setup := params.Setup
	params.Setup = func(env *testscript.Env) error {
		host := func(region, name string) string {
			return strings.TrimPrefix(mesh.In(region).URL(name, ""), "https://")
		}

		env.Setenv("ECHO", host("eu-west", nodetest.EchoHost))
		env.Setenv("ECHO_ELSEWHERE", host(mesh.Regions()[len(mesh.Regions())-1].Name, nodetest.EchoHost))
		env.Setenv("SIGNIN", host("eu-west", nodetest.SignInHost))
		env.Setenv("BILLING", host("eu-west", nodetest.FinanceHost))
		env.Setenv("UNKNOWN", host("eu-west", "localhost"))
		env.Setenv("TCP", port)
		env.Setenv("POSTGRES", postgres)
		env.Setenv("SSH", ssh)
		// The scripts share the mesh, so a script that revokes a user's sessions needs its own user.
		for variable, user := range map[string]string{"PERSON": "ana@example.com", "BOB": "bob@example.com",
			"MALLORY": "mallory@example.com"} {
			env.Setenv(variable, user+" "+mesh.Password(user))
		}

		env.Setenv("SSL_CERT_FILE", filepath.Join(env.WorkDir, "ca.pem"))
		if _, err := mesh.Profile().Save(filepath.Join(env.WorkDir, "admin.json")); err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(env.WorkDir, "ca.pem"), mesh.CertPEM(), 0o600); err != nil {
			return err
		}
		return setup(env)
	}

	params.Cmds["request"] = request
	params.Cmds["say"] = say
	params.Cmds["answer"] = answerRequest
	params.Cmds["later"] = func(*testscript.TestScript, bool, []string) { // advances the clock by two hours, once the sign-in is stored
		mesh.Eventually("a user is signed in", func() bool { return len(mesh.SignedIn()) > 0 })
		mesh.Drift(2 * time.Hour)
	}
	params.Cmds["cut-off"] = func(*testscript.TestScript, bool, []string) {
		mesh.Cut("eu-west")
		mesh.Eventually("eu-west is no longer the leader", func() bool { // a leader keeps answering until its lease ends
			return strings.Contains(mesh.In("eu-west").Metrics(), "\niapmesh_raft_is_leader 0\n")
		})
	}
	params.Cmds["await-fresh-view"] = func(*testscript.TestScript, bool, []string) {
		scenario.AwaitFreshViews(mesh, mesh.In("eu-west"))
	}
	params.Cmds["heal"] = func(*testscript.TestScript, bool, []string) { mesh.Heal("eu-west") }
	params.Cmds["heal-and-await-sign-out"] = func(*testscript.TestScript, bool, []string) {
		mesh.Heal("eu-west")
		mesh.Eventually("nobody is signed in", func() bool { return len(mesh.SignedIn()) == 0 })
	}
	params.Cmds["silent"] = silent

	testscript.Run(t, params)
}

// tcpRoutesYAML defines two TCP routes. Its format argument is the port of an application that echoes its
// input in upper case.
const tcpRoutesYAML = `
kind: Route
name: shouts
hosts: [echo.localhost]
identity_providers: [dev]
upstreams: [{url: "tcp://127.0.0.1:%[1]s"}]
allow: [{authenticated: true}]
---
kind: Route
name: accounts
hosts: [billing.localhost]
identity_providers: [dev]
upstreams: [{url: "tcp://127.0.0.1:%[1]s"}]
allow: [{groups: [dev/finance]}, {services: [backup]}]
---
kind: Service
name: backup
`

// userBrowser returns a browser that trusts the same CA as the script's programs.
func userBrowser(caFile string) (*dev.Browser, error) {
	pem, err := os.ReadFile(caFile)
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(pem)
	return dev.NewBrowser(dev.Config{CA: pool}), err
}

// silent is the command "silent SOCKET": it listens on a Unix socket and never responds.
func silent(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: silent SOCKET")
	}
	listener, err := new(net.ListenConfig).Listen(context.Background(), "unix", ts.MkAbs(args[0]))
	ts.Check(err)
	ts.Defer(func() { _ = listener.Close() })
}

// request is the command "request STATUS FILE HOST": it sends the token in FILE to HOST until the response
// has that status.
func request(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 3 {
		ts.Fatalf("usage: request STATUS FILE HOST")
	}

	browser, err := userBrowser(ts.Getenv("SSL_CERT_FILE"))
	ts.Check(err)
	defer browser.Client.CloseIdleConnections()
	token := strings.TrimSpace(ts.ReadFile(args[1]))

	deadline, last := time.Now().Add(patience), ""
	for time.Now().Before(deadline) {
		r, err := http.NewRequestWithContext(context.Background(), http.MethodGet, "https://"+args[2]+"/whoami", nil)
		ts.Check(err)
		r.Header.Set("Authorization", "Bearer "+token)
		resp, err := browser.Client.Do(r)
		if err == nil {
			resp.Body.Close()
			if last = resp.Status; strconv.Itoa(resp.StatusCode) == args[0] {
				return
			}
		}
		<-time.After(100 * time.Millisecond)
	}

	ts.Fatalf("last response from %s = %s, want status %s", args[2], last, args[0])
}

var shownCode = regexp.MustCompile(`<code id="copy">(.*)</code>`)

// confirmLogin stands in for xdg-open: it acts as a browser whose user signs in and confirms the login. It
// prints the code that the page shows, if any.
func confirmLogin() {
	browser, err := userBrowser(os.Getenv("SSL_CERT_FILE"))
	name, password, _ := strings.Cut(os.Getenv("PERSON"), " ")

	for deadline := time.Now().Add(patience); err == nil && time.Now().Before(deadline); <-time.After(100 * time.Millisecond) {
		page, visitErr := browser.SignIn(context.Background(), os.Args[1], name, password)
		if visitErr != nil {
			continue
		}
		forms, formErr := dev.Forms(page)
		if formErr != nil || len(forms) != 1 {
			continue
		}
		if page, err := browser.Submit(context.Background(), page, forms[0], nil); err == nil &&
			page.StatusCode == http.StatusOK {
			text, _ := io.ReadAll(page.Body)
			if code := shownCode.FindSubmatch(text); code != nil {
				fmt.Printf("%s\n", code[1])
			}
			return
		}
	}

	fmt.Fprintln(os.Stderr, "the browser could not confirm:", err)
	os.Exit(1)
}

// startUppercaseServer starts a TCP application that echoes its input in upper case once the client has
// sent everything. It returns the port.
func startUppercaseServer(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })

	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() {
				defer c.Close()
				if all, err := io.ReadAll(c); err == nil {
					_, _ = c.Write(bytes.ToUpper(all))
				}
			}()
		}
	}()

	_, port, err := net.SplitHostPort(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	return port
}

// say is the command "say ADDRESS TEXT ANSWER": it connects, sends TEXT and expects ANSWER. An empty ANSWER
// means that the connection must be refused.
func say(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 3 {
		ts.Fatalf("usage: say ADDRESS TEXT ANSWER")
	}

	var c net.Conn
	for deadline := time.Now().Add(patience); ; <-time.After(50 * time.Millisecond) {
		var err error
		if c, err = net.Dial("tcp", args[0]); err == nil {
			break
		}
		if time.Now().After(deadline) {
			ts.Fatalf("timed out connecting: %v", err)
		}
	}

	defer c.Close()
	_, _ = io.WriteString(c, args[1]) // ignore write errors; the reply is what counts
	_ = c.(*net.TCPConn).CloseWrite()
	if answer, _ := io.ReadAll(c); string(answer) != args[2] {
		ts.Fatalf("reply from %s = %q, want %q", args[0], answer, args[2])
	}
}
