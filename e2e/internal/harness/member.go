//go:build linux

package harness

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
)

// UserName returns the name of the i-th user at a MixedMesh's identity provider.
func UserName(i int) string { return fmt.Sprintf("user-%03d", i) }

// dialer opens a user's connection to a node.
type dialer func(context.Context) (net.Conn, error)

// Dial connects to this node, whether it is ready or not.
func (n *MixedNode) Dial(ctx context.Context) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", n.Proxy)
}

// Balanced returns a dialer that acts like a TCP load balancer. It tries the nodes in order, starting with
// first, and connects to the first one that passes /readyz. A connection stays with its node even if the node
// later becomes unready.
func (m *MixedMesh) Balanced(first *MixedNode) dialer {
	at := slices.Index(m.Nodes, first)
	return func(ctx context.Context) (net.Conn, error) {
		problems := []error{errors.New("no node is ready")}
		for _, n := range slices.Concat(m.Nodes[at:], m.Nodes[:at]) {
			var c net.Conn
			err := n.Readyz()
			if err == nil {
				c, err = n.Dial(ctx)
			}
			if err == nil {
				return c, nil
			}
			problems = append(problems, err)
		}
		return nil, errors.Join(problems...)
	}
}

// ClientConfig returns a client configuration that reaches the mesh's hosts through dial, and the identity
// provider directly.
func (m *MixedMesh) ClientConfig(dial dialer) dev.Config {
	return dev.Config{CA: m.CA.Pool(), Timeout: RequestWithin, NoRedirects: true,
		Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
			if "https://"+address == m.Provider {
				return new(net.Dialer).DialContext(ctx, network, address)
			}
			return dial(ctx)
		}}
}

// Member is a user of a MixedMesh. A Member always sends the original session cookie, never a renewed one.
type Member struct {
	Subject string // identifies the user in CLI commands
	Email   string
	Cookie  *http.Cookie
}

// SignsIn signs in a new user at the node. It fails the test unless the first attempt succeeds.
func (n *MixedNode) SignsIn() Member {
	m := n.Mesh
	m.T.Helper()
	u := Member{Subject: "dev/" + UserName(m.Users), Email: UserName(m.Users) + "@example.com"}
	m.Users++
	return n.SignsInAgain(u)
}

// SignsInAgain signs a user in with a new browser.
func (n *MixedNode) SignsInAgain(u Member) Member {
	m := n.Mesh
	m.T.Helper()
	browser := dev.NewBrowser(m.ClientConfig(n.Dial))
	defer browser.Client.CloseIdleConnections()

	page, err := browser.SignIn(m.T.Context(), "https://"+MixedAppHost+"/", u.Email, UserSecret)
	if err != nil {
		m.T.Fatalf("sign in at the node %s: %v", n.Name, err)
	}

	var ok bool
	if u.Cookie, ok = browser.Cookie("https://"+MixedAppHost+"/", "__Host-iapmesh_session"); !ok ||
		page.StatusCode != http.StatusOK {
		a, _ := ReadAnswer(page)
		m.T.Fatalf("sign-in of %s at %s: got status %d, want 200 and a session cookie: %s",
			u.Email, n.Name, a.Status, Tail(string(a.Body), 40))
	}
	return u
}

// order is the request body for POST requests.
const order = "an order"

// Asks sends a request and returns an error unless the status is want. If want is 200, it also checks that
// the echo application received the whole request and a valid assertion for the user.
func (u Member) Asks(c *http.Client, method, path string, want int) (app.Echo, error) {
	var e app.Echo
	body := ""
	if method == http.MethodPost {
		body = order
	}

	r, err := http.NewRequest(method, "https://"+MixedAppHost+path, strings.NewReader(body))
	if err != nil {
		return e, err
	}
	r.Header.Set("Accept", "application/json")
	r.AddCookie(u.Cookie)

	response, err := c.Do(r)
	if err != nil {
		return e, err
	}
	defer response.Body.Close()

	a, err := ReadAnswer(response)
	switch {
	case err != nil || a.Status != want:
		return e, errors.Join(err, fmt.Errorf("%s %s by %s: status %d, want %d: %.300s", method, path, u.Email,
			a.Status, want, a.Body))
	case want != http.StatusOK:
		return e, nil
	case json.Unmarshal(a.Body, &e) != nil || !e.Verified || e.Claims.Email != u.Email ||
		e.BodyBytes != int64(len(body)):
		return e, fmt.Errorf("%s %s by %s: echo has seen %s", method, path, u.Email, a.Body)
	}
	return e, nil
}

// Answers sends a GET request to this node as u, and fails the test unless the status is want.
func (n *MixedNode) Answers(u Member, path string, want int) app.Echo {
	n.Mesh.T.Helper()
	c := dev.Client(n.Mesh.ClientConfig(n.Dial))
	defer c.CloseIdleConnections()
	e, err := u.Asks(c, http.MethodGet, path, want)
	if err != nil {
		n.Mesh.T.Fatalf("request to the node %s: %v", n.Name, err)
	}
	return e
}

// UserSecret is the password of every user named by UserName.
const UserSecret = "the password of every user"
