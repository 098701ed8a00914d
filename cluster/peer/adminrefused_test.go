package peer_test

import (
	"crypto/ed25519"
	"crypto/tls"
	"io"
	"net"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestOnlyIssuedCertificatesAreReportedAsRefusedAdmins(t *testing.T) {
	t.Parallel()
	m, refused := newMesh(t), make(chan string, 10)
	server := m.port(m.node("c1", keyring.RoleControl), func(c *peer.Config) {
		c.AdminRefused = func(admin *keyring.Admin, _ net.Addr, _ error) { refused <- admin.ID }
	}, map[string]peer.Policy{peer.ProtoAdmin: peer.Admin})

	revoked, expired := m.admin("a1", "ana", inOneHour()), m.admin("a2", "bob", time.Now().Add(-time.Hour))
	m.admins["a1"].RevokedAt = time.Now()
	m.publish()
	contents := m.Snapshot().Contents
	contents.Authorities = map[string]*keyring.Authority{"1": {Certificate: m.ca.Certificate}}
	m.view.Store(keyring.NewSnapshot(m.Snapshot().Revision, contents))
	fromOtherCA := newMesh(t).issue(revoked.PrivateKey.(ed25519.PrivateKey), "/admin/ana", inOneHour())

	// The port reports a refusal before it closes the connection.
	for cert, want := range map[*tls.Certificate]string{revoked: "a1", expired: "a2", fromOtherCA: ""} {
		config := peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain}.ClientTLS(cert)
		config.NextProtos = []string{peer.ProtoAdmin}
		conn, err := (&tls.Dialer{Config: config}).DialContext(t.Context(), "tcp", server.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		waitForClose(t, conn)
		_, _ = io.Copy(io.Discard, conn.(*tls.Conn).NetConn())
		conn.Close()

		got := ""
		if len(refused) > 0 {
			got = <-refused
		}
		if got != want {
			t.Errorf("AdminRefused reported the admin ID %q, want %q", got, want)
		}
	}
}
