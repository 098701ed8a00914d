package idpsuite_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const recheck = time.Hour // the default session.recheck

// lifecycle is the state of the scenario in runLifecycle.
type lifecycle struct {
	*company
	traits
	idp provider

	subject       string // Ana's account, as PROVIDER/SUBJECT
	laptop, phone *user
	cli           *cliLogin
	working       []*user // browsers whose sessions and connections must stay alive
}

// check stops the scenario unless ok is true, because the later steps would fail too.
func (l *lifecycle) check(ok bool, expected string) {
	l.t.Helper()
	if !ok {
		l.t.Fatalf("after %s, expected: %s\nlast page: %.1500s", l.elapsed, expected, l.lastPage)
	}
}

func (l *lifecycle) apply(documents ...string) {
	l.t.Helper()
	l.yaml = strings.Join(documents, "\n---\n")
	l.mesh.Apply(l.yaml)
}

func (l *lifecycle) settings(owners string) string {
	settings, _, _ := strings.Cut(l.mesh.Configuration(), "---")
	return fmt.Sprintf("%ssession: {recheck: %s}\nconsole: {hosts: [%s], owners: [%s]}", settings, recheck,
		nodetest.ConsoleHost, owners)
}

func (l *lifecycle) route(path, rule string) string { return l.routeYAML(l.name, path, rule) }

func (l *lifecycle) newBrowser(name string) *user {
	return &user{account: &account{name: name}, c: l.company, idp: l.idp, browser: l.emptyBrowser()}
}

// startWork signs each browser in if necessary, and opens a connection.
func (l *lifecycle) startWork(browsers ...*user) {
	l.t.Helper()
	for _, u := range browsers {
		l.check(u.opens("any"), "Ana can sign in")
		l.awaitSession(u)
		u.stream = u.connect("any")
		if !slices.Contains(l.working, u) {
			l.working = append(l.working, u)
		}
	}
}

// useCLIAndConsole gives the browser every kind of session, so that a step can check which of them end.
func (l *lifecycle) useCLIAndConsole(u *user) {
	l.t.Helper()
	l.cli = u.loginCLI()
	l.check(l.cli.works() && u.opensConsole(), "Ana uses the CLI and the console")

	l.awaitSession(u)
	u.cookies = u.browser.Client.Jar.Cookies(u.address("any"))
}

// workFor advances the clock by d. During that time, no browser in l.working may lose its connection or see
// a login form.
func (l *lifecycle) workFor(d time.Duration) {
	l.t.Helper()
	logins := l.idp.logins("ana")

	for range d / step {
		l.mesh.Drift(step)
		l.elapsed += step
		l.mesh.In(region).Sweep()

		for _, u := range l.working {
			l.check(!l.refreshes || u.renews(), "the session is renewed without a redirect")
			l.check(u.opens("any") && l.idp.logins("ana") == logins, "the session continues without a login")
			l.check(u.stream.open(), "the connection stays open")
		}
	}
}

// expectLogins checks how often the provider asks Ana to log in during action.
func (l *lifecycle) expectLogins(want int, action func()) {
	l.t.Helper()
	before := l.idp.logins("ana")
	action()

	got := l.idp.logins("ana") - before
	l.check(got == want, fmt.Sprintf("%d logins at the provider, but got %d", want, got))
}

func oneIf(condition bool) int {
	if condition {
		return 1
	}
	return 0
}

// expectEnded waits until the browsers lose their sessions and connections. Copied cookies must fail too.
func (l *lifecycle) expectEnded(browsers ...*user) {
	l.t.Helper()
	for _, u := range browsers {
		l.check(u.stream.ends(), "the connection ends")
		l.mesh.Eventually("the session ends", func() bool { return !u.hasSession() && !u.served("any", u.cookies) })
		l.working = slices.DeleteFunc(l.working, func(other *user) bool { return other == u })
	}
}

// expectLockout checks that the page tells a revoked user the real reason why they cannot sign in with this
// provider.
func (l *lifecycle) expectLockout() {
	l.t.Helper()
	status, text := l.laptop.visit("any")
	l.check(status == http.StatusForbidden && strings.Contains(text, "did not report when you authenticated"),
		"the page explains that the provider sends no authentication time")
}

// revokeAna makes the same RPC as "iapmesh revoke user --wait".
func (l *lifecycle) revokeAna() {
	l.t.Helper()
	resp := call(l.company, iapmeshv1.NewRevocationServiceClient, iapmeshv1.RevocationServiceClient.Revoke,
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: l.subject})
	l.mesh.AwaitRollout(resp.Rollout)
}

// liftRevocation makes the same RPC as "iapmesh unblock user" and "iapmesh delete revocation", with --wait.
func (l *lifecycle) liftRevocation() {
	l.t.Helper()
	resp := call(l.company, iapmeshv1.NewRevocationServiceClient, iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: l.subject})
	l.mesh.AwaitRollout(resp.Rollout)
}

// call makes an RPC as the mesh's owner.
func call[Client, Request, Response any](
	c *company, newClient func(grpc.ClientConnInterface) Client,
	method func(Client, context.Context, Request, ...grpc.CallOption) (Response, error), req Request,
) (resp Response) {
	c.t.Helper()
	if c.admin == nil {
		c.admin = must.Get(c.mesh.Profile().Dial())
		c.admin.Patience = nodetest.Patience
		c.t.Cleanup(func() { c.admin.Close() })
	}

	ctx, cancel := context.WithTimeout(c.t.Context(), nodetest.Patience)
	defer cancel()
	err := c.admin.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		var err error
		resp, err = method(newClient(conn), ctx, req, o...)
		return err
	})
	must.Do(c.t, err)
	return resp
}
