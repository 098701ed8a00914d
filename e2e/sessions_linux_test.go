package e2e_test

import (
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/dev/mesh"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestSessionLifecycleInBrowserOutlastsTokenLifetime signs in once and uses three applications in three regions, each in its own
// tab, for longer than a token's lifetime. The user must not have to sign in again until she signs out.
func TestSessionLifecycleInBrowserOutlastsTokenLifetime(t *testing.T) {
	path, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}

	d := startWorkday(t)
	d.createsUser("eve", "staff")
	b := openBrowser(t, d.DevMesh, path)
	west, east, south := d.In("eu-west"), d.In("us-east"), d.In("ap-south")

	b.visits(west.URL(d.hosts[0], "/page"))
	b.isAt(d.provider.issuer)
	b.does("sign in", chromedp.SendKeys(`input[name="username"]`, "eve@example.com"),
		chromedp.SendKeys(`input[name="password"]`, "any"), chromedp.Click(`button[type="submit"]`))
	b.arrives(west.URL(d.hosts[0], "/page"))
	stream, form := b.opensTab(), b.opensTab()
	stream.visits(east.URL(d.hosts[1], "/page"))
	form.visits(south.URL(d.hosts[2], "/page"))

	// She fills in a form for hours, while a WebSocket, an event stream and a download stay open in another
	// tab.
	form.script(`document.body.innerHTML = '<form method="post" action="/save"><textarea name="text"></textarea><button>Save</button></form>'`)
	form.does("write", chromedp.SendKeys("textarea", "the first half"))
	stream.script(`(async () => {
		window.socket = new WebSocket("wss://" + location.host + "/ws");
		await new Promise((open, failed) => { socket.onopen = open; socket.onerror = failed; });
		window.events = (await fetch("/sse?interval=100ms")).body.getReader();
		window.download = (await fetch("/file?bytes=60000000")).body.getReader();
		await events.read();
		window.received = (await download.read()).value.length;
		return "open";
	})()`)

	checkStreamsOpen := func() {
		t.Helper()
		if got := stream.script(`new Promise((got, failed) => {
			socket.onmessage = m => got(m.data);
			socket.onclose = c => failed("closed: " + c.code + " " + c.reason);
			if (socket.readyState > 1) failed("was closed");
			socket.send("still here");
		})`); got != "still here" {
			t.Errorf("WebSocket echo = %q, want \"still here\"", got)
		}
		if got := stream.script(`events.read().then(e => String(e.done))`); got != "false" {
			t.Errorf("event stream done = %s, want false", got)
		}
	}
	// Open streams renew their token in the second half of its lifetime, and nodes check only once a second.
	// Steps of 10 minutes give them more than one chance; steps of 20 minutes would give only one.
	for range 14 {
		before := len(d.provider.answers("eve"))
		d.passes(10 * time.Minute)
		b.visits(west.URL(d.hosts[0], "/page"))
		b.isAt(west.URL(d.hosts[0], "/page"))
		checkStreamsOpen()
		if asked := len(d.provider.answers("eve")) - before; asked > 1 {
			t.Errorf("the provider was asked %d times in 10 minutes, want at most once", asked)
		}
	}

	if got := stream.script(`(async () => {
		for (let piece; !(piece = await download.read()).done;) received += piece.value.length;
		return String(received);
	})()`); got != "60000000" {
		t.Errorf("downloaded %s bytes, want 60000000", got)
	}

	form.does("go on, and send the form", chromedp.SendKeys("textarea", " and the second"), chromedp.Click("button"))
	form.arrives(south.URL(d.hosts[2], "/save"))
	form.reads(`"method": "POST"`, fmt.Sprintf(`"body_bytes": %d`, len("text=the+first+half+and+the+second")),
		"eve@example.com")

	answers := d.provider.answers("eve")
	if slices.ContainsFunc(answers, func(a string) bool { return a != "yes" }) || len(answers) < 3 || len(answers) > 5 {
		t.Errorf("the provider's answers over %s = %q, want 3 to 5, all \"yes\"", d.time, answers)
	}

	// She signs out in one tab.
	b.visits(west.URL(d.hosts[0], "/.iapmesh/sign_out"))
	b.does("confirm", chromedp.Click(`form button`))
	b.reads("Do you want to sign-out from")
	b.does("confirm at the provider", chromedp.Click(`button[name="logout"]`))
	b.arrives(west.URL(d.Hosts.SignIn, "/.iapmesh/sign_out/complete"))
	b.reads("You are signed out", "in every region", "signed out of dev, too")
	harness.Eventually(t, harness.DoneWithin, "the WebSocket in another tab is closed", func() error {
		if state := stream.script(`String(socket.readyState)`); state != "3" {
			return fmt.Errorf("its state is %s", state)
		}
		return nil
	})

	for tab, page := range map[*browser]string{stream: east.URL(d.hosts[1], "/page"), form: south.URL(d.hosts[2], "/page")} {
		if status := tab.script(`fetch("/hello").then(r => String(r.status))`); status != "401" {
			t.Errorf("status of a request from another tab after the sign-out = %s, want 401", status)
		}
		tab.visits(page)
		tab.isAt(d.provider.issuer)
	}
}

// TestSessionLifecycleAtIdPFollowsProviderResponses checks how sessions react to each answer that an identity provider can give
// about a sign-in, and to a provider that does not answer.
func TestSessionLifecycleAtIdPFollowsProviderResponses(t *testing.T) {
	d := startWorkday(t)
	var all []harness.Region
	for _, r := range d.Regions {
		all = append(all, d.In(r.Name))
	}

	stays, leaves := d.createsUser("stays", "staff"), d.createsUser("leaves", "staff")
	moves, unlucky := d.createsUser("moves", "finance"), d.createsUser("unlucky", "staff")
	everybody := []*harness.Person{stays, moves, unlucky}
	for i, p := range []*harness.Person{stays, leaves, moves, unlucky} {
		p.SignsIn(all[i%3], d.Hosts.Echo)
	}
	moves.SignsIn(all[0], d.Hosts.Billing)

	served := func(who ...*harness.Person) {
		t.Helper()
		for _, p := range who {
			for _, r := range all {
				p.IsServed(r)
			}
		}
	}

	d.endsSessions(all)
	d.disablesAndMoves(all, stays, leaves, moves)
	d.losesAnAnswer(all, unlucky)
	served(everybody...)

	// The mesh has a wrong client secret.
	d.setClientSecret("a mistake")
	before := len(d.provider.answers("stays"))
	d.passes(40 * time.Minute)
	d.awaitProviderCheck("status warns that the provider refuses the secret", func() error {
		served(everybody...)
		return d.warns(true)
	})

	d.setClientSecret(clientSecret)
	says := func(answer string) func() error {
		return func() error {
			served(everybody...)
			if answers := d.provider.answers("stays")[before:]; !slices.Equal(answers, []string{answer}) {
				return fmt.Errorf("it answers %q", answers)
			}
			return nil
		}
	}
	d.awaitProviderCheck("the provider says yes when the secret is right again", says("yes"))

	// The provider is down for two hours.
	d.provider.change(func() { d.provider.switches.Down = true })
	for range 12 {
		d.passes(10 * time.Minute)
		served(everybody...)
	}
	d.awaitProviderCheck("status warns that the provider does not answer", func() error {
		served(everybody...)
		return d.warns(true)
	})

	before = len(d.provider.answers("stays"))
	d.provider.change(func() { d.provider.switches.Down = false })
	d.awaitProviderCheck("the provider says yes after two hours", says("yes"))

	d.measuresRenewals()
	d.killsTheLeader()
	d.logsNoRefreshToken()
}

// endsSessions checks that signing out at the identity provider ends that browser's session in every region
// at once, and leaves the user's other browser signed in.
func (d *workday) endsSessions(all []harness.Region) {
	d.T.Helper()
	signsOut := d.createsUser("goes", "staff")
	otherBrowser := d.PersonOf(signsOut.User)
	signsOut.SignsIn(all[0], d.Hosts.Echo)
	otherBrowser.SignsIn(all[0], d.Hosts.Echo)
	var open []*harness.Stream
	for _, r := range all {
		open = append(open, signsOut.OpensWebSocket(r))
	}

	began := time.Now()
	d.signsOutAtProvider(signsOut)
	answered := time.Since(began)
	for _, s := range open {
		select {
		case <-s.Ended:
		case <-time.After(cutWithin):
			d.T.Errorf("%s is still open after the sign-out at the provider, want it closed", s.Name)
		}
	}
	d.T.Logf("a sign-out at the provider took %s; all regions had ended the session after %s",
		answered.Round(time.Millisecond), time.Since(began).Round(time.Millisecond))

	for _, r := range all {
		signsOut.Asks(r, d.Hosts.Echo, "/hello", http.StatusUnauthorized)
		otherBrowser.IsServed(r)
	}
}

// disablesAndMoves checks that a user whose account is disabled is refused everywhere within an hour,
// including on open streams, and that a user who leaves a group loses its access at the next check. Other
// users must not be affected.
func (d *workday) disablesAndMoves(all []harness.Region, stays, leaves, moves *harness.Person) {
	d.T.Helper()
	var kept, cut []*harness.Stream
	for _, r := range all {
		kept = append(kept, stays.OpensWebSocket(r), stays.OpensEvents(r), stays.Uploads(r))
		cut = append(cut, leaves.OpensWebSocket(r), leaves.OpensEvents(r), leaves.Uploads(r))
	}

	d.provider.change(func() {
		d.provider.switches.Users["leaves"] = account{Disabled: true}
		d.provider.switches.Users["moves"] = account{Groups: []string{"staff"}}
	})

	d.passes(35 * time.Minute)
	d.awaitProviderCheck("who left finance is refused at billing", func() error {
		a, err := moves.Tries(all[0], d.Hosts.Billing, "/")
		if err == nil && a.Status != http.StatusForbidden {
			err = fmt.Errorf("status %d", a.Status)
		}
		return err
	})
	d.awaitProviderCheck("what is open is renewed in each region", func() error {
		// One refusal ends provisional tokens everywhere, so the other regions may have nothing left to renew.
		if ok, over := d.renewals("ok"), d.renewals("over"); ok < len(all)+1 || over == 0 {
			return fmt.Errorf("%d were, %d were refused", ok, over)
		}
		return nil
	})

	d.passes(27 * time.Minute) // one hour in total, plus two minutes for clock skew
	for _, s := range cut {
		select {
		case <-s.Ended:
		case <-time.After(cutWithin):
			d.T.Errorf("%s of the disabled account is still open, want it closed", s.Name)
		}
	}

	for _, r := range all {
		for _, host := range d.hosts {
			leaves.Asks(r, host, "/hello", http.StatusUnauthorized)
		}
		stays.IsServed(r)
		moves.IsServed(r)
	}
	for _, s := range kept {
		s.IsOpen(d.T.(*testing.T))
	}

	if answers := d.provider.answers("stays"); len(answers) == 0 || len(answers) > 2 {
		d.T.Errorf("the provider's answers about one user who is active in three regions = %q, want one or two", answers)
	}
}

// losesAnAnswer drops the provider's response that carries a rotated refresh token. The user is served
// until the provider refuses the already used token. A disabled account gets the same refusal, so the
// unchecked session ends at once. The next page load signs the user in again, without a form.
func (d *workday) losesAnAnswer(all []harness.Region, unlucky *harness.Person) {
	d.T.Helper()
	before := len(d.provider.answers("unlucky"))
	d.provider.change(func() { d.provider.switches.Loses = "unlucky" })
	d.passes(40 * time.Minute)
	d.awaitProviderCheck("an answer is lost", func() error {
		unlucky.IsServed(all[0])
		if !slices.Contains(d.provider.answers("unlucky")[before:], "lost") {
			return fmt.Errorf("none of %q", d.provider.answers("unlucky")[before:])
		}
		return nil
	})
	unlucky.IsServed(all[0])

	d.provider.change(func() { d.provider.switches.Loses = "" })
	d.awaitProviderCheck("the session ends", func() error {
		a, err := unlucky.Tries(all[0], d.Hosts.Echo, "/hello")
		if err == nil && a.Status != http.StatusUnauthorized { // A request that is interrupted by the session's end gets 403, so keep retrying.
			err = fmt.Errorf("status %d", a.Status)
		}
		return err
	})
	harness.Eventually(d.T, harness.DoneWithin, "the provider has refused the used token", func() error {
		answers := d.provider.answers("unlucky")
		if last := answers[len(answers)-1]; last == "lost" || last == "yes" {
			return fmt.Errorf("it answered %q", answers)
		}
		return nil
	})

	page, err := unlucky.Browser.Get(d.T.Context(), all[0].URL(d.Hosts.Echo, "/page"))
	if err != nil || page.StatusCode != http.StatusOK || page.Request.URL.Path != "/page" {
		d.T.Fatalf("next page load = %v, error %v; want /page with status 200", page, err)
	}
	d.passes(20 * time.Minute) // longer than the old token can last
	unlucky.IsServed(all[0])
}

// signInCrowd signs in a hundred new users.
func (d *workday) signInCrowd(prefix string) []*harness.Person {
	d.T.Helper()
	users := make([]*harness.Person, 100)
	for i := range users {
		users[i] = d.createsUser(fmt.Sprintf("%s-%d", prefix, i), "staff")
		users[i].SignsIn(d.In(d.Regions[0].Name), d.Hosts.Echo)
	}
	return users
}

// leaderAndFollowers returns the region of the current leader, and then the other two regions.
func (d *workday) leaderAndFollowers() (leader, first, second harness.Region) {
	d.T.Helper()
	leader = d.Leader(d.T.(*testing.T))
	rest := slices.DeleteFunc(slices.Clone(d.Regions), func(r mesh.Region) bool { return r.Name == leader.Name })
	return leader, d.In(rest[0].Name), d.In(rest[1].Name)
}

// sendRequests sends one request for each user, and returns the users who have to sign in again.
func (d *workday) sendRequests(users []*harness.Person, in harness.Region) (refused []*harness.Person) {
	d.T.Helper()
	var mu sync.Mutex
	var asking errgroup.Group
	asking.SetLimit(20)
	for _, p := range users {
		asking.Go(func() error {
			a, err := p.Tries(in, d.Hosts.Echo, "/hello")
			if err == nil && a.Status == http.StatusUnauthorized {
				mu.Lock()
				defer mu.Unlock()
				refused = append(refused, p)
			} else if err == nil && a.Status != http.StatusOK {
				err = fmt.Errorf("%s is answered %d: %s", p.Username, a.Status, a.Body)
			}
			return err
		})
	}
	if err := asking.Wait(); err != nil {
		d.T.Fatal(err)
	}
	return refused
}

// renewSessions starts renewals, and waits until the provider has checked at least want of the users. The leader
// skips checks after an election or a timeout, so the remaining users try again whenever time has passed.
func (d *workday) renewSessions(users []*harness.Person, in harness.Region, want int) {
	d.T.Helper()
	d.sendRequests(users, in)

	unchecked, sentAt := slices.Clone(users), d.time
	d.awaitProviderCheck("the provider is asked", func() error {
		unchecked = slices.DeleteFunc(unchecked, func(p *harness.Person) bool {
			return len(d.provider.answers(p.Subject)) > 0
		})
		checked := len(users) - len(unchecked)
		if checked >= want {
			return nil
		}

		if sentAt != d.time {
			sentAt = d.time
			d.sendRequests(unchecked, in)
		}
		return fmt.Errorf("it has checked %d users, want %d", checked, want)
	})
}

// measuresRenewals logs the CPU time that a renewal adds to a request.
func (d *workday) measuresRenewals() {
	d.T.Helper()
	users := d.signInCrowd("measured")
	leader, proxy, _ := d.leaderAndFollowers()
	cpuPerUser := func(run func()) (atLeader, atProxy time.Duration) {
		atLeader, atProxy = harness.ProcessCPU(d.T, leader.PID), harness.ProcessCPU(d.T, proxy.PID)
		run()
		n := time.Duration(len(users))
		return (harness.ProcessCPU(d.T, leader.PID) - atLeader) / n, (harness.ProcessCPU(d.T, proxy.PID) - atProxy) / n
	}

	d.sendRequests(users, proxy) // warm up the connections
	d.passes(40 * time.Minute)
	atLeader, atProxy := cpuPerUser(func() { d.renewSessions(users, proxy, len(users)) })
	leaderBase, proxyBase := cpuPerUser(func() { d.sendRequests(users, proxy) })
	d.T.Logf("a renewal costs %s of CPU time at the leader and %s at the proxy",
		atLeader-leaderBase, atProxy-proxyBase)
}

// killsTheLeader kills the leader during a hundred renewals. Only the users whose checks were in progress
// have to sign in again.
func (d *workday) killsTheLeader() {
	d.T.Helper()
	users := d.signInCrowd("user")
	d.provider.change(func() { d.provider.switches.Takes = 1000 })
	d.passes(40 * time.Minute)

	leader, proxy, other := d.leaderAndFollowers()
	d.Regions = slices.DeleteFunc(d.Regions, func(r mesh.Region) bool { return r.Name == leader.Name })
	d.renewSessions(users, proxy, 20)

	if err := syscall.Kill(leader.PID, syscall.SIGKILL); err != nil {
		d.T.Fatal(err)
	}
	d.provider.change(func() { d.provider.switches.Takes = 0 })
	harness.Eventually(d.T, leadWithin, "another node has become the leader", func() error {
		_, err := d.Try("get", "sessions")
		return err
	})

	if refused := d.sendRequests(users, other); len(refused) > 0 {
		d.T.Errorf("%d users are refused before their tokens have expired, want none", len(refused))
	}

	lasts(11 * time.Second)    // a new leader calls no provider for ten seconds, because the former leader may still be doing so
	d.passes(25 * time.Minute) // the tokens that were not renewed expire
	refused := d.sendRequests(users, other)
	d.T.Logf("the leader was killed during %d renewals: %d users have to sign in again", len(users), len(refused))
	// The leader starts with 32 concurrent calls and adds more only after a response, so some users were never
	// checked.
	if len(refused) == len(users) {
		d.T.Errorf("all %v users have to sign in again, want only those whose checks were in progress", len(refused))
	}

	for _, p := range refused {
		page, err := p.Browser.Get(d.T.Context(), other.URL(d.Hosts.Echo, "/page"))
		if err != nil || page.StatusCode != http.StatusOK || page.Request.URL.Path != "/page" {
			d.T.Errorf("next page load of %s = %v, error %v; want /page with status 200, because the provider still knows the user",
				p.Username, page, err)
		}
	}
}
