package mysql_test

import (
	"crypto/tls"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

func parseLogin(t *testing.T, packet string) *mysqlwire.Login {
	t.Helper()
	l, err := mysqlwire.ParseLogin([]byte(packet[mysqlwire.HeaderSize:]), ^mysqlwire.Capabilities(0))
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func TestLoginNegotiatesOnlySupportedCapabilities(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := newProxiedConn(t)
		l.server.sends(greeting(mysqlwire.CachingSHA2))
		g, err := mysqlwire.ParseGreeting([]byte(l.user.received()[mysqlwire.HeaderSize:]))
		const localFiles, queryAttributes, optionalMetadata, expiredPasswords = 1 << 7, 1 << 27, 1 << 25, 1 << 22
		const never = localFiles | queryAttributes | optionalMetadata | expiredPasswords | mysqlwire.Compress |
			mysqlwire.CompressZstd | mysqlwire.TLS
		if err != nil || g.Version != "9.6.0" || g.Connection != 4711 || g.Capabilities&never != 0 || string(g.Nonce) == nonce {
			t.Fatalf("greeting to the user = %+v (error %v), want the server's version and ID, a new nonce and no unsupported capabilities",
				g, err)
		}

		l.user.sends(login("reader", ^(mysqlwire.Compress | mysqlwire.CompressZstd)))
		got := parseLogin(t, l.server.received())
		attributes := []mysqlwire.Attribute{{Name: "program_name", Value: "mysql"},
			{Name: "iapmesh_user", Value: "ana@example.com"}, {Name: "iapmesh_request", Value: "4f1c"}}
		if got.Capabilities != mysqlwire.Understood || got.User != "reader" || got.Database != "shop" ||
			!slices.Equal(got.Proof, mysqlwire.Prove(mysqlwire.CachingSHA2, password, []byte(nonce))) ||
			!slices.Equal(got.Attributes, attributes) {
			t.Errorf("login at the database = %+v, want the supported capabilities, the account's proof and the mesh's attributes",
				got)
		}

		const other = "another nonce, of 20"
		l.server.sends(packets(2, string(mysqlwire.Switch(mysqlwire.NativePassword, []byte(other)))))
		if got := l.server.received(); got != packets(3, string(mysqlwire.Prove(mysqlwire.NativePassword, password, []byte(other)))) {
			t.Errorf("after an auth switch the database received %q, want a proof for the new nonce", got)
		}

		l.server.sends(packets(4, ok))
		l.server.sends(identityRow(false, "4711", "a", clientPort))
		if got := l.user.received(); got != packets(2, ok) {
			t.Errorf("the user received %q, want OK", got)
		}

		want := []string{"user=reader database=shop collation=0 client.program_name=mysql client.iapmesh_user=bob|", "|4711"}
		if got := l.recorded("connect logged_in", "settings", "process"); !slices.Equal(got, want) {
			t.Errorf("recorded events = %q, want %q", got, want)
		}
	})
}

func TestRefusedLoginStillCompletesServerHandshake(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		sent   string
		number uint16
		says   string
	}{
		{login("root", classic), 1045, `requested the account "root": specify an account with -u`},
		{login("", classic), 1045, "denied by policy"},
		{login("reader", classic|mysqlwire.Compress), 1043, "turn compression off"},
		{packets(1, string((&mysqlwire.Login{Capabilities: classic | mysqlwire.TLS}).Head())), 1043, "turn TLS off"},
		{login("reader", 0), 1043, "MySQL 4.1"},
		{packets(1, login("reader", classic)[4:45]), 1043, "malformed"},
		{packets(1, strings.Repeat("a", mysqlwire.MaxLogin+1)), 1043, "over 16 KiB"},
		{packets(1, string((&mysqlwire.Login{Capabilities: classic, Collation: 54}).Payload())), 1043, "UTF-16"},
		{"GET / HTTP/1.1\r\n", 1043, "not one of a login"},
		{"", 1053, "timeout"},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := newProxiedConn(t)
			l.server.sends(greeting(mysqlwire.NativePassword))
			if l.user.sends(tc.sent); tc.sent == "" {
				time.Sleep(8 * time.Second)
			}

			got := parseLogin(t, l.server.received())
			l.server.sends(packets(2, string(mysqlwire.Switch("sha256_password", []byte(nonce)))))
			if answer := l.server.received(); got.User != "iapmesh-declined" || len(got.Proof) > 0 ||
				got.Capabilities&mysqlwire.PluginAuth == 0 || answer != packets(3, "") {
				t.Errorf("%s: the database received the login %+v and then %q, want iapmesh-declined without a proof, and an empty reply",
					tc.says, got, answer)
			}
			l.wantFinalError(tc.number, tc.says)
		})
	}
}

func TestFailedLoginDistinguishesMeshAndUserErrors(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		answer string
		number uint16
		says   string
	}{
		{failure(1045, "Access denied"), 1045, "the mesh cannot log in"},
		{failure(1049, "Unknown database"), 1049, "Unknown database"},
		{string(mysqlwire.Switch("mysql_clear_password", []byte(nonce))), 1053, "the mesh cannot log in"},
		{"", 1053, "malformed"},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := newProxiedConn(t)
			l.server.sends(greeting(mysqlwire.NativePassword))
			l.user.sends(login("reader", classic))
			l.server.sends(packets(2, tc.answer))
			l.wantFinalError(tc.number, tc.says)
			if strings.Contains(l.server.received(), password) {
				t.Errorf("after the response %q, the password was sent in plain text", tc.answer)
			}
		})
	}
}

func TestServerWithoutTLSGetsNoPasswordProof(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := newProxiedConn(t)
		synctest.Wait()
		l.stream.TLS = &tls.Config{}

		g := mysqlwire.Greeting{Nonce: []byte(nonce), Capabilities: classic}
		l.server.sends(packets(0, string(g.Payload())))
		l.user.sends(login("reader", classic))
		l.wantFinalError(1053, "does not offer TLS")
		if got := parseLogin(t, l.server.received()); len(got.Proof) > 0 {
			t.Errorf("the server received the login %+v, want no password proof", got)
		}
	})
}

func TestLoginTimesOutWhenServerHangs(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l, began := newProxiedConn(t), time.Now()
		if l.wantFinalError(1053, "timeout"); time.Since(began) != 10*time.Second {
			t.Errorf("the login failed after %s, want 10s", time.Since(began))
		}
		if got := parseLogin(t, l.server.received()); got.User != "iapmesh-declined" || got.Method != mysqlwire.CachingSHA2 {
			t.Errorf("login that the server reads after it recovers = %+v, want iapmesh-declined with caching_sha2_password",
				got)
		}
	})
}
