package e2e_test

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// workday is a mesh whose users sign in at a third-party identity provider, and in which hours can pass
// instantly, because the clocks of all processes can be advanced.
type workday struct {
	*harness.DevMesh
	provider *provider
	hosts    []string // the application's host names
	clock    clock
	time     time.Duration // simulated time that has passed
}

// account is a user account at the provider.
type account struct {
	Groups   []string `json:"groups"`
	Disabled bool     `json:"disabled"`
}

// provider is the OIDC provider in apps/provider.mjs.
type provider struct {
	t      testing.TB
	issuer string
	file   string // the JSON file from which the provider reads switches
	out    *harness.Output

	mu       sync.Mutex
	switches struct { // guarded by mu
		Users map[string]account `json:"users"`
		Down  bool               `json:"down"`
		Loses string             `json:"loses"` // the user whose responses are dropped
		Takes int                `json:"takes"` // delay in ms before it responds to a refresh request
	}
}

// startWorkday starts the mesh and the provider. It skips the test unless IAPMESH_APPS names the directory
// with the provider and its dependencies.
func startWorkday(t *testing.T) *workday {
	t.Helper()
	apps := os.Getenv("IAPMESH_APPS")
	if apps == "" {
		t.Skip("make e2e-apps runs this test")
	}

	clock := newClock(t)
	t.Setenv("CLOCK_SKEW", clock.file)
	t.Setenv(harness.BinaryVariable, buildSkewable(t))
	d := &workday{DevMesh: harness.StartMesh(t), clock: clock}
	d.startProvider(apps)

	d.hosts = []string{d.Hosts.Echo, "wiki.localhost", "shop.localhost"}
	text, err := os.ReadFile(d.MeshYAML)
	if err != nil {
		t.Fatal(err)
	}
	changed := strings.NewReplacer(
		"issuer: "+d.Provider.Issuer, "issuer: "+d.provider.issuer, "{secret: dev-client}", "{secret: corporate}",
		"hosts: ["+d.Hosts.Echo+"]", "hosts: ["+strings.Join(d.hosts, ", ")+"]",
		"assertion: {", "assertion: {audience: "+d.Hosts.Echo+", ",
	).Replace(string(text))
	if err := os.WriteFile(d.MeshYAML, []byte(changed), 0o600); err != nil {
		t.Fatal(err)
	}
	d.setClientSecret(clientSecret)
	d.Run("apply", "-f", d.MeshYAML, "--wait")

	visitor := d.Person("ana")
	for _, r := range d.Regions {
		for _, host := range d.hosts {
			harness.Eventually(t, harness.DoneWithin, "the certificate names "+host+" in "+r.Name, func() error {
				_, err := visitor.Tries(d.In(r.Name), host, "/")
				return err
			})
		}
	}
	return d
}

const clientSecret = "the secret of the mesh"

// setClientSecret changes the client secret that the mesh sends to the provider.
func (d *workday) setClientSecret(secret string) {
	d.T.Helper()
	file := filepath.Join(d.Dir, "client-secret")
	if err := os.WriteFile(file, []byte(secret), 0o600); err != nil {
		d.T.Fatal(err)
	}
	d.Run("set", "secret", "corporate", "--file", file)
}

func (d *workday) startProvider(apps string) {
	d.T.Helper()
	authority, err := ca.Open(filepath.Dir(d.CAFile))
	if err != nil {
		d.T.Fatal(err)
	}
	cert, key, err := authority.WriteLeaf(d.T.TempDir(), "corporate", "127.0.0.1")
	if err != nil {
		d.T.Fatal(err)
	}

	address := netip.MustParseAddrPort(harness.FreeAddress(d.T))
	p := &provider{t: d.T, issuer: "https://" + address.String(), file: filepath.Join(d.Dir, "switches.json")}
	p.switches.Users = map[string]account{}
	p.change(func() {})

	client := map[string]any{"client_id": "iapmesh", "client_secret": clientSecret,
		"grant_types":                         []string{"authorization_code", "refresh_token"},
		"backchannel_logout_session_required": true,
		"backchannel_logout_uri": d.In(d.Regions[1].Name).URL(d.Hosts.SignIn,
			"/.iapmesh/providers/dev/backchannel_logout")}
	var back, left []string
	for _, r := range d.Regions {
		back = append(back, d.In(r.Name).URL(d.Hosts.SignIn, "/.iapmesh/callback"))
		left = append(left, d.In(r.Name).URL(d.Hosts.SignIn, "/.iapmesh/sign_out/complete"))
	}
	client["redirect_uris"], client["post_logout_redirect_uris"] = back, left

	config, err := json.Marshal(map[string]any{"issuer": p.issuer, "port": address.Port(), "cert": cert, "key": key,
		"ca": d.CAFile, "client": client, "clock": d.clock.file, "switches": p.file})
	file := filepath.Join(d.Dir, "provider.json")
	if err = errors.Join(err, os.WriteFile(file, config, 0o600)); err != nil {
		d.T.Fatal(err)
	}

	p.out = harness.StartProcess(d.T.(*testing.T), d.DevMesh, "node", filepath.Join(apps, "provider.mjs"), file).Stdout.(*harness.Output)
	c := dev.Client(dev.Config{CA: d.Roots})
	defer c.CloseIdleConnections()
	harness.Eventually(d.T, harness.ReadyWithin, "the provider answers", func() error {
		answer, err := c.Get(p.issuer + "/.well-known/openid-configuration")
		if err != nil {
			return fmt.Errorf("%w: %s", err, p.out)
		}
		return answer.Body.Close()
	})
	d.provider = p
}

// change calls set to modify the provider's switches, and then writes them to its file.
func (p *provider) change(set func()) {
	p.t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()

	set()
	data, err := json.Marshal(p.switches)
	next := p.file + ".next"
	if err = errors.Join(err, os.WriteFile(next, data, 0o600)); err == nil {
		err = os.Rename(next, p.file) // replace atomically, because the provider may read the file at any time
	}
	if err != nil {
		p.t.Fatal(err)
	}
}

// answers returns the provider's answer to each use of a user's refresh tokens, in order: "yes", "lost", or
// the reason for a refusal.
func (p *provider) answers(user string) []string {
	p.t.Helper()
	var all []string
	for line := range strings.Lines(p.out.String()) {
		var use struct{ User, Answer string }
		if !strings.HasPrefix(line, "{") || !strings.HasSuffix(line, "\n") {
			continue
		}
		if err := json.Unmarshal([]byte(line), &use); err != nil {
			p.t.Fatalf("parse the provider's log line %s: %v", line, err)
		}
		if cmp.Or(user, use.User) == use.User {
			all = append(all, use.Answer)
		}
	}
	return all
}

// logsNoRefreshToken checks that no refresh token appears in the nodes' output.
func (d *workday) logsNoRefreshToken() {
	d.T.Helper()
	printed, tokens := d.DevMesh.Out.String(), 0
	for line := range strings.Lines(d.provider.out.String()) {
		var use struct{ Next string }
		if json.Unmarshal([]byte(line), &use) != nil || use.Next == "" {
			continue
		}
		if tokens++; strings.Contains(printed, use.Next) {
			d.T.Errorf("the nodes' output contains the refresh token %s, want it never logged", use.Next)
		}
	}

	if tokens == 0 {
		d.T.Error("the provider issued no refresh tokens, want at least one to search for")
	}
}

// createsUser creates an account at the provider, and returns its user with a new browser.
func (d *workday) createsUser(name string, groups ...string) *harness.Person {
	d.T.Helper()
	d.provider.change(func() { d.provider.switches.Users[name] = account{Groups: groups} })
	return d.PersonOf(dev.User{Username: name + "@example.com", Subject: name, Password: "any"})
}

// signsOutAtProvider signs a user out at the identity provider.
func (d *workday) signsOutAtProvider(p *harness.Person) {
	d.T.Helper()
	page, err := p.Browser.Get(d.T.Context(), d.provider.issuer+"/session/end")
	if err != nil {
		d.T.Fatal(err)
	}
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		d.T.Fatalf("the provider's sign-out page has %d forms (error %v), want 1", len(forms), err)
	}
	if page, err = p.Browser.Submit(d.T.Context(), page, forms[0], map[string]string{"logout": "yes"}); err != nil ||
		page.StatusCode != http.StatusOK {
		d.T.Fatalf("submit the provider's sign-out form: response %v, error %v; want status 200", page, err)
	}
}

// passes advances the clocks of all processes at once, and waits until every region is ready again.
func (d *workday) passes(t time.Duration) {
	d.T.Helper()
	d.time += t
	d.clock.set(d.time)
	for _, r := range d.Regions {
		harness.Eventually(d.T, harness.ReadyWithin, r.Name+" is ready", func() error {
			answer, err := http.Get("http://" + r.Ops + "/readyz")
			if err != nil {
				return err
			}
			defer answer.Body.Close()
			if why, _ := io.ReadAll(answer.Body); answer.StatusCode != http.StatusOK {
				return fmt.Errorf("/readyz: %s", why)
			}
			return nil
		})
	}
}

// renewals returns how many session renewals with the given result the nodes have handled as leaders.
func (d *workday) renewals(result string) int {
	d.T.Helper()
	total := 0
	for _, r := range d.Regions {
		answer, err := http.Get("http://" + r.Ops + "/metrics")
		if err != nil {
			continue // the node was killed
		}
		text, err := io.ReadAll(answer.Body)
		_ = answer.Body.Close()
		if err != nil {
			d.T.Fatal(err)
		}
		for line := range strings.Lines(string(text)) {
			if n, found := strings.CutPrefix(line, `iapmesh_session_renewals_total{result="`+result+`"} `); found {
				count, err := strconv.Atoi(strings.TrimSpace(n))
				if err != nil {
					d.T.Fatal(err)
				}
				total += count
			}
		}
	}
	return total
}

// warns returns nil if the presence of the status warning about an unresponsive provider matches wanted.
func (d *workday) warns(wanted bool) error {
	out, err := d.Try("status")
	if err == nil && strings.Contains(out, "is not responding to the leader") != wanted {
		err = errors.New(out)
	}
	return err
}

// awaitProviderCheck retries try until the provider's answer has taken effect. The leader does not call the
// provider within ten seconds of its election, or within thirty seconds of a call that got no response.
// Sessions that were renewed in the meantime are due again ten minutes later, so the function also advances
// the clock.
func (d *workday) awaitProviderCheck(what string, try func() error) {
	d.T.Helper()
	for range 4 {
		again := time.After(12 * time.Second)
		for waiting := true; waiting; {
			if try() == nil {
				return
			}
			select {
			case <-again:
				waiting = false
			case <-time.After(5 * harness.PollEvery):
			}
		}
		d.passes(10 * time.Minute)
	}
	harness.Eventually(d.T, harness.DoneWithin, what, try)
}
