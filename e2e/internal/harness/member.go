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

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/app"
)

// UserName returns the name of a user of the identity provider of a MixedMesh.
func UserName(i int) string { return fmt.Sprintf("user-%03d", i) }

// dialer connects a user to some node.
type dialer func(context.Context) (net.Conn, error)

// Dial connects to this node, whether it is ready or not.
func (n *MixedNode) Dial(ctx context.Context) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", n.Proxy)
}

// Balanced connects as a TCP load balancer does: to the first node whose /readyz says that it is ready,
// beginning with the given one. A connection stays with its node, whatever /readyz says later.
func (m *MixedMesh) Balanced(first *MixedNode) dialer {
	at := slices.Index(m.Nodes, first)
	return func(ctx context.Context) (net.Conn, error) {
		problems := []error{errors.New("no node is ready")}
		for _, n := range slices.Concat(m.Nodes[at:], m.Nodes[:at]) {
			if n.Drained.Load() {
				continue
			}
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

// ClientConfig reaches the hosts of the mesh by dial, and the identity provider directly.
func (m *MixedMesh) ClientConfig(dial dialer) dev.Config {
	return dev.Config{CA: m.CA.Pool(), Timeout: RequestWithin, NoRedirects: true,
		Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
			if "https://"+address == m.Provider {
				return new(net.Dialer).DialContext(ctx, network, address)
			}
			return dial(ctx)
		}}
}

// Member is a user of a MixedMesh. They always send the cookie of their sign-in, and never a renewed one.
type Member struct {
	Subject string // as commands name the user
	Email   string
	Cookie  *http.Cookie
}

// SignsIn signs a new user in at a node. It must work at the first attempt.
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
		m.T.Fatalf("at %s: %v", n.Name, err)
	}
	var ok bool
	if u.Cookie, ok = browser.Cookie("https://"+MixedAppHost+"/", "__Host-iapmesh_session"); !ok ||
		page.StatusCode != http.StatusOK {
		a, _ := ReadAnswer(page)
		m.T.Fatalf("%s signs in at %s: status %d: %s", u.Email, n.Name, a.Status, Tail(string(a.Body), 40))
	}
	return u
}

// order is the body of a POST.
const order = "an order"

// Asks sends a request, which must get the status want. If that is 200, echo must have got the whole request
// and a valid assertion for the user.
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

// Answers has a user ask this node, which must answer with the status want.
func (n *MixedNode) Answers(u Member, path string, want int) app.Echo {
	n.Mesh.T.Helper()
	c := dev.Client(n.Mesh.ClientConfig(n.Dial))
	defer c.CloseIdleConnections()
	e, err := u.Asks(c, http.MethodGet, path, want)
	if err != nil {
		n.Mesh.T.Fatalf("%s: %v", n.Name, err)
	}
	return e
}

// UserSecret is the password of the users that userName names.
const UserSecret = "the password of every user"
