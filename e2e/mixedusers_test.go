package e2e_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/app"
)

// dialer connects a user to some node.
type dialer func(context.Context) (net.Conn, error)

// dial connects to this node, whether it is ready or not.
func (n *mixedNode) dial(ctx context.Context) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", n.proxy)
}

// balanced connects as a TCP load balancer does: to the first node whose /readyz says that it is ready,
// beginning with the given one. A connection stays with its node, whatever /readyz says later.
func (m *mixedMesh) balanced(first *mixedNode) dialer {
	at := slices.Index(m.nodes, first)
	return func(ctx context.Context) (net.Conn, error) {
		problems := []error{errors.New("no node is ready")}
		for _, n := range slices.Concat(m.nodes[at:], m.nodes[:at]) {
			if n.drained.Load() {
				continue
			}
			var c net.Conn
			err := n.readyz()
			if err == nil {
				c, err = n.dial(ctx)
			}
			if err == nil {
				return c, nil
			}
			problems = append(problems, err)
		}
		return nil, errors.Join(problems...)
	}
}

// clientConfig reaches the hosts of the mesh by dial, and the identity provider directly.
func (m *mixedMesh) clientConfig(dial dialer) dev.Config {
	return dev.Config{CA: m.ca.Pool(), Timeout: requestWithin, NoRedirects: true,
		Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
			if "https://"+address == m.provider {
				return new(net.Dialer).DialContext(ctx, network, address)
			}
			return dial(ctx)
		}}
}

// member is a user of a mixedMesh. They always send the cookie of their sign-in, and never a renewed one.
type member struct {
	subject string // as commands name the user
	email   string
	cookie  *http.Cookie
}

// signsIn signs a new user in at a node. It must work at the first attempt.
func (n *mixedNode) signsIn() member {
	m := n.mesh
	m.t.Helper()
	u := member{subject: "dev/" + userName(m.users), email: userName(m.users) + "@example.com"}
	m.users++
	return n.signsInAgain(u)
}

// signsInAgain signs a user in with a new browser.
func (n *mixedNode) signsInAgain(u member) member {
	m := n.mesh
	m.t.Helper()
	browser := dev.NewBrowser(m.clientConfig(n.dial))
	defer browser.Client.CloseIdleConnections()
	page, err := browser.SignIn(m.t.Context(), "https://"+mixedAppHost+"/", u.email, userSecret)
	if err != nil {
		m.t.Fatalf("at %s: %v", n.name, err)
	}
	var ok bool
	if u.cookie, ok = browser.Cookie("https://"+mixedAppHost+"/", "__Host-iapmesh_session"); !ok ||
		page.StatusCode != http.StatusOK {
		a, _ := read(page)
		m.t.Fatalf("%s signs in at %s: status %d: %s", u.email, n.name, a.Status, tail(string(a.Body), 40))
	}
	return u
}

// order is the body of a POST.
const order = "an order"

// asks sends a request, which must get the status want. If that is 200, echo must have got the whole request
// and a valid assertion for the user.
func (u member) asks(c *http.Client, method, path string, want int) (app.Echo, error) {
	var e app.Echo
	body := ""
	if method == http.MethodPost {
		body = order
	}
	r, err := http.NewRequest(method, "https://"+mixedAppHost+path, strings.NewReader(body))
	if err != nil {
		return e, err
	}
	r.Header.Set("Accept", "application/json")
	r.AddCookie(u.cookie)
	response, err := c.Do(r)
	if err != nil {
		return e, err
	}
	defer response.Body.Close()
	a, err := read(response)
	switch {
	case err != nil || a.Status != want:
		return e, errors.Join(err, fmt.Errorf("%s %s by %s: status %d, want %d: %.300s", method, path, u.email,
			a.Status, want, a.Body))
	case want != http.StatusOK:
		return e, nil
	case json.Unmarshal(a.Body, &e) != nil || !e.Verified || e.Claims.Email != u.email ||
		e.BodyBytes != int64(len(body)):
		return e, fmt.Errorf("%s %s by %s: echo has seen %s", method, path, u.email, a.Body)
	}
	return e, nil
}

// answers has a user ask this node, which must answer with the status want.
func (n *mixedNode) answers(u member, path string, want int) app.Echo {
	n.mesh.t.Helper()
	c := dev.Client(n.mesh.clientConfig(n.dial))
	defer c.CloseIdleConnections()
	e, err := u.asks(c, http.MethodGet, path, want)
	if err != nil {
		n.mesh.t.Fatalf("%s: %v", n.name, err)
	}
	return e
}

// load is two users who ask all the time through the load balancer. Any failed request fails the test.
type load struct {
	mesh     *mixedMesh
	visitors []*visitor
	asking   sync.RWMutex // visitors hold it for reading while they ask
	stop     func()
}

// visitor is one connection of a load.
type visitor struct {
	client *http.Client
	rounds atomic.Int64
}

// startLoad opens an HTTP/1.1 and an HTTP/2 connection to each node. Over each, one user must be served and
// the other one refused. A client does not send a POST again if its connection breaks.
func startLoad(m *mixedMesh, served, blocked member) *load {
	l := &load{mesh: m}
	ctx, cancel := context.WithCancel(m.t.Context())
	var running sync.WaitGroup
	l.stop = func() {
		cancel()
		running.Wait()
		l.reconnect()
	}
	m.t.Cleanup(l.stop)
	for _, n := range m.nodes {
		for protocol, http1 := range map[string]bool{"HTTP/1.1": true, "HTTP/2": false} {
			config := m.clientConfig(m.balanced(n))
			config.NoHTTP2 = http1
			v := &visitor{client: dev.Client(config)}
			l.visitors = append(l.visitors, v)
			running.Go(func() {
				every(ctx, 200*time.Millisecond, func() {
					if err := l.round(v, served, blocked); err != nil {
						m.t.Errorf("%s: the visitor of %s over %s: %v", time.Now().Format(time.RFC3339Nano), n.name,
							protocol, err)
						cancel()
					}
				})
			})
		}
	}
	return l
}

func (l *load) round(v *visitor, served, blocked member) error {
	l.asking.RLock()
	defer l.asking.RUnlock()
	defer v.rounds.Add(1)
	far := "/far"
	if slices.ContainsFunc(l.mesh.nodes, func(n *mixedNode) bool {
		return n.region == farRegion && n.drained.Load()
	}) {
		far = "/near" // no load balancer keeps other nodes from using the drained one
	}
	_, page := served.asks(v.client, http.MethodGet, "/page", http.StatusOK)
	_, slow := served.asks(v.client, http.MethodPost, "/orders?delay=50ms", http.StatusOK)
	_, relayed := served.asks(v.client, http.MethodPost, far, http.StatusOK)
	_, refused := blocked.asks(v.client, http.MethodGet, "/page", http.StatusUnauthorized)
	return errors.Join(page, slow, relayed, refused)
}

// reconnect closes the connections between two requests. Each visitor then returns to its own node, unless
// that one is drained or not ready.
func (l *load) reconnect() {
	l.asking.Lock()
	defer l.asking.Unlock()
	for _, v := range l.visitors {
		v.client.CloseIdleConnections()
	}
}

// goesOn waits until each visitor has done a whole round of requests. It ends the test if one has failed.
func (l *load) goesOn() {
	t := l.mesh.t
	t.Helper()
	before := make([]int64, len(l.visitors))
	for i, v := range l.visitors {
		before[i] = v.rounds.Load()
	}
	eventually(t, loadWithin, "all visitors ask", func() error {
		if t.Failed() {
			t.FailNow()
		}
		for i, v := range l.visitors {
			if v.rounds.Load() < before[i]+2 { // the first one may have begun before
				return errors.New("one is waiting for an answer")
			}
		}
		return nil
	})
}

// drain takes a node out of the load balancer, as an operator can, and ends the visitors' connections to it.
func (l *load) drain(n *mixedNode) (undo func()) {
	n.drained.Store(true)
	l.reconnect()
	return func() { n.drained.Store(false) }
}

// rounds is how many rounds of requests were sent.
func (l *load) rounds() (sum int64) {
	for _, v := range l.visitors {
		sum += v.rounds.Load()
	}
	return sum
}

// userSecret is the password of the users that userName names.
const userSecret = "the password of every user"
