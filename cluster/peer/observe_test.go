package peer_test

import (
	"context"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestDialerReportsNetworkOutcomesButNotCanceledDials(t *testing.T) {
	t.Parallel()
	const address = "10.0.0.2:7443"
	m := newMesh(t)
	self := identity(t, m.node("c1", keyring.RoleControl))
	serves := map[string]peer.Policy{peer.ProtoRaft: peer.ControlNode}
	right := m.port(m.node("c2", keyring.RoleControl), nil, serves)
	wrong := m.port(m.node("c3", keyring.RoleControl), nil, serves)

	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	expired, cancel := context.WithDeadline(t.Context(), time.Now())
	defer cancel()

	for name, tc := range map[string]struct {
		ctx  context.Context
		at   map[string]*port
		want string
	}{
		"connected":    {t.Context(), map[string]*port{address: right}, "success"},
		"refused":      {t.Context(), nil, "failure"},
		"timed out":    {expired, map[string]*port{address: nil}, "failure"},
		"canceled":     {canceled, map[string]*port{address: nil}, ""},
		"another node": {t.Context(), map[string]*port{address: wrong}, ""},
	} {
		got := ""
		d := must.Get(peer.NewDialer(peer.DialConfig{Identity: self, Trust: m, Timeout: patience,
			NetDial: (&fakeNetwork{at: tc.at}).dial,
			Observe: func(node string, roundTrip time.Duration, err error) {
				got = "failure"
				if err == nil && node == "c2" && roundTrip > 0 {
					got = "success"
				}
			}}))

		if conn, err := d.Dial(tc.ctx, peer.ProtoRaft, "c2", address); err == nil {
			must.Do(t, conn.Close())
		}
		if got != tc.want {
			t.Errorf("%s: observed %q, want %q", name, got, tc.want)
		}
	}
}
