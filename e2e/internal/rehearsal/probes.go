//go:build linux

package rehearsal

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// outcome is what becomes of a request.
type outcome string

const (
	admitted    outcome = "admitted"
	refused     outcome = "refused"
	unreachable outcome = "unreachable"
)

func outcomeOf(a harness.Answer) outcome {
	switch {
	case a.Status == http.StatusOK && string(a.Body) == appBody:
		return admitted
	case a.Status == http.StatusUnauthorized || a.Status == http.StatusForbidden:
		return refused
	case a.Status == http.StatusBadGateway:
		return unreachable
	}
	return ""
}

// probe is a request, and its outcomes.
type probe struct {
	caller, route string
	previous      outcome // from the previous release, before the steps
	skipped       outcome // from this release, if the steps are skipped
	wanted        outcome // from either release, after the steps
}

var probes = []probe{
	{"corp/ana", "wiki", admitted, admitted, admitted},
	{"corp/ana", "files", admitted, admitted, admitted},
	{"corp/ana", "pay", refused, refused, refused},
	{"partner/ana", "extranet", admitted, admitted, admitted},
	{"corp/eve", "wiki", refused, refused, refused},         // blocked
	{"partner/eve", "extranet", admitted, refused, refused}, // the blocked user's address at another provider
	{"service/backup", "wiki", admitted, admitted, admitted},
	{"service/monitor", "wiki", admitted, refused, admitted}, // has an administrative role
	{"anonymous", "wiki", refused, refused, refused},
	{"anonymous", "shop", admitted, refused, admitted},
	{"anonymous", "legacy", admitted, unreachable, admitted},
	{"office", "office", admitted, refused, admitted},
	{"stranger", "office", admitted, refused, refused}, // was taken for the load balancer
}

// caller has the credentials of a user, a service or an anonymous client.
type caller struct {
	jar    http.CookieJar
	header http.Header
}

func (r *Rehearsal) signIn() {
	r.callers = map[string]*caller{
		"anonymous": {},
		"office":    {header: http.Header{"X-Forwarded-For": {"198.51.100.7"}}},
		"stranger":  {header: http.Header{"X-Forwarded-For": {"203.0.113.9"}}},
	}
	for _, name := range []string{"backup", "monitor"} {
		token := r.admin(r.old, fmt.Sprintf(`iapmesh issue key --service %[1]s --routes wiki --key-out %[1]s.key --wait >&2
			iapmesh token wiki.%[2]s --key-file %[1]s.key --ttl 4h`, name, domain))
		r.callers["service/"+name] = &caller{header: http.Header{"Authorization": {"Bearer " + strings.TrimSpace(token)}}}
	}

	r.visit("corp/ana", "wiki", "files", "pay")
	r.visit("partner/ana", "extranet")
	r.visit("corp/eve", "wiki")
	harness.Eventually(r.t, harness.DoneWithin, "the leader knows the sign-in", func() error {
		if !strings.Contains(r.admin(r.old, "iapmesh get sessions"), "eve@") {
			return errors.New("it is not listed")
		}
		return nil
	})
	r.admin(r.old, "iapmesh revoke user corp/eve --block --wait")
	r.visit("partner/eve", "extranet")
}

// visit signs a user in, and collects the cookies of the routes.
func (r *Rehearsal) visit(account string, routes ...string) {
	_, name, _ := strings.Cut(account, "/")
	browser := dev.NewBrowser(r.clientConfig(r.dialerOf(r.Proxies()[0])))
	defer browser.Client.CloseIdleConnections()

	for _, route := range routes {
		page, err := browser.SignIn(r.t.Context(), "https://"+route+"."+domain+"/", name+"@"+domain, harness.UserSecret)
		must.Do(r.t, err)
		page.Body.Close()
	}
	r.callers[account] = &caller{jar: browser.Client.Jar}
}

func (r *Rehearsal) dialerOf(proxy string) Dialer {
	return func(ctx context.Context, network, _ string) (net.Conn, error) { return r.Dial(ctx, network, proxy) }
}

// clientConfig reaches the mesh's hosts through proxy, and the identity providers directly.
func (r *Rehearsal) clientConfig(proxy Dialer) dev.Config {
	return dev.Config{CA: r.authority.Pool(), Timeout: harness.RequestWithin, NoRedirects: true,
		Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
			if strings.HasPrefix(address, r.Address+":") {
				return r.Dial(ctx, network, address)
			}
			return proxy(ctx, network, address)
		}}
}

// Check fails the test unless every proxy admits exactly those who should have access after the steps.
func (r *Rehearsal) Check() {
	r.t.Helper()
	r.check(func(p probe) outcome { return p.wanted }, r.Proxies()...)
}

// CheckWithoutSteps checks what a proxy does if it was upgraded although the steps were skipped.
func (r *Rehearsal) CheckWithoutSteps(proxy string) {
	r.t.Helper()
	r.check(func(p probe) outcome { return p.skipped }, proxy)
}

func (r *Rehearsal) check(want func(probe) outcome, proxies ...string) {
	r.t.Helper()
	if len(proxies) == 0 {
		r.t.Fatal("there is no proxy to check")
	}
	for _, proxy := range proxies {
		if err := r.ask(r.dialerOf(proxy), want); err != nil {
			r.t.Fatalf("the proxy at %s:\n%v", proxy, err)
		}
	}
}

// During repeats the requests through a load balancer while rollout runs, and then calls Check.
func (r *Rehearsal) During(balancer Dialer, rollout func()) {
	r.t.Helper()
	ctx, stop := context.WithCancel(r.t.Context())
	var asking sync.WaitGroup
	defer asking.Wait()
	defer stop()

	asking.Go(func() {
		harness.Every(ctx, time.Second, func() {
			if err := r.ask(balancer, func(p probe) outcome { return p.wanted }); err != nil {
				r.t.Errorf("%s, during the rollout:\n%v", time.Now().Format(time.RFC3339Nano), err)
				stop()
			}
		})
	})
	rollout()
	r.Check()
}

// ask sends every probe, and returns an error for each wrong answer.
func (r *Rehearsal) ask(proxy Dialer, want func(probe) outcome) error {
	client := dev.Client(r.clientConfig(proxy))
	defer client.CloseIdleConnections()

	var wrong []error
	for _, p := range probes {
		who := r.callers[p.caller]
		req := must.Get(http.NewRequest(http.MethodGet, "https://"+p.route+"."+domain+"/", nil))
		if who.header != nil {
			req.Header = who.header.Clone()
		}
		req.Header.Set("Accept", "application/json")
		client.Jar = who.jar

		var a harness.Answer
		resp, err := client.Do(req)
		if err == nil {
			a, err = harness.ReadAnswer(resp)
			resp.Body.Close()
		}
		if err != nil || outcomeOf(a) != want(p) {
			wrong = append(wrong, errors.Join(err, fmt.Errorf("%s at %s: status %d, want the request %s: %.200s",
				p.caller, p.route, a.Status, want(p), a.Body)))
		}
	}
	return errors.Join(wrong...)
}
