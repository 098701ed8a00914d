package reverse_test

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
)

type noTrust struct{}

func (noTrust) Snapshot() *keyring.Snapshot { return nil }

// newHub returns the hub of the proxy r0-0. All of its outgoing dials fail.
func newHub(t *testing.T, m *plannedMesh) *reverse.Hub {
	port, err := peer.NewPort(peer.Config{Listener: newMemListener(), Identity: &peer.Identity{}, Trust: noTrust{}})
	if err != nil {
		t.Fatal(err)
	}
	h, err := reverse.NewHub(reverse.Node{ID: "r0-0", Views: m, Planner: &m.planner, Port: port}, true, nil)
	if err != nil {
		t.Fatal(err)
	}
	h.Dial = func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no route to host") }
	return h
}

func TestRelayRefusesIneligibleOrDisconnectedSites(t *testing.T) {
	t.Parallel()
	site := func(f func(*keyring.Node)) func(*plannedMesh) {
		return func(m *plannedMesh) { m.change("site-0", f) }
	}

	for name, tc := range map[string]struct {
		change func(*plannedMesh)
		want   string
	}{
		"a site without a connection": {func(*plannedMesh) {}, "n"},
		"before the first view":       {func(m *plannedMesh) { m.view = nil }, "d"},
		"a revoked site":              {site(func(n *keyring.Node) { n.State = keyring.NodeRevoked }), "d"},
		"a quarantined site":          {site(func(n *keyring.Node) { n.State = keyring.NodeQuarantined }), "d"},
		"a node that is no site":      {site(func(n *keyring.Node) { n.Addresses.DialOut = false }), "d"},
	} {
		m := newPlannedMesh(1, 2, 1)
		tc.change(m)

		caller, atRelay := net.Pipe()
		go newHub(t, m).ServeRelayed(t.Context(), atRelay)
		io.WriteString(caller, "c\x06site-0")
		if got, _ := io.ReadAll(caller); string(got) != tc.want {
			t.Errorf("%s: relay's response = %q, want %q", name, got, tc.want)
		}
	}
}

func TestHubForgetsSitesThatHaveLeft(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := newPlannedMesh(1, 2, 2)
		h := newHub(t, m)
		for _, site := range []string{"site-0", "site-1"} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			h.DialProxy(ctx, site)
			cancel()
		}
		before := h.Entries()

		m.change("site-0", func(n *keyring.Node) { n.State = keyring.NodeLeft })
		go h.Run(t.Context())
		elapse(time.Hour)

		if after := h.Entries(); before != 4 || after != 2 {
			t.Errorf("hub entries = %d with two sites and %d after one left, want 4 and 2", before, after)
		}
	})
}
