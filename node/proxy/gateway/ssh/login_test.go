package ssh_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"errors"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestUserCertificateIsShortLivedAndScoped(t *testing.T) {
	t.Parallel()
	for forward, want := range map[bool]string{
		false: "permit-pty permit-user-rc", true: "permit-port-forwarding permit-pty permit-user-rc",
	} {
		synctest.Test(t, func(t *testing.T) {
			l := newProxiedConn(t)
			l.stream.Route.SSH.Forward = forward
			must.Do(t, l.connect("deploy"))

			c := l.cert
			if c.KeyId != "request=4f1c subject=okta/00u1 user=ana@example.com" ||
				!slices.Equal(c.ValidPrincipals, []string{"deploy"}) {
				t.Errorf("the certificate has key ID %q and principals %q, want the request and user in the ID, and only deploy",
					c.KeyId, c.ValidPrincipals)
			}
			if now := uint64(time.Now().Unix()); c.ValidAfter != now-60 || c.ValidBefore != now+60 {
				t.Errorf("at time %d the certificate is valid from %d to %d, want one minute before and after",
					now, c.ValidAfter, c.ValidBefore)
			}
			if got := strings.Join(slices.Sorted(maps.Keys(c.Extensions)), " "); got != want {
				t.Errorf("certificate extensions = %s, want %s", got, want)
			}

			time.Sleep(time.Hour) // neither the certificate's expiry nor a handshake deadline ends the connection
			l.startCommand(false)
		})
	}
}

func TestRefusedLoginShowsReasonToUser(t *testing.T) {
	t.Parallel()
	noKey := func() (ssh.Signer, error) { return nil, errors.New("no key yet") }
	for name, c := range map[string]struct {
		connect      func(*proxiedConn) error
		user, record string
	}{
		"another account": {func(l *proxiedConn) error { return l.connect("root") },
			"refusal: " + gate.ErrDenied.Error(), gate.ErrDenied.Error()},
		"another CA": {func(l *proxiedConn) error { return l.connectTrusting("deploy", newKey(l.t)) },
			`TrustedUserCAKeys must contain the output of "iapmesh ssh-ca build". (request 4f1c)`, "unable to authenticate"},
		"no CA": {func(l *proxiedConn) error { l.keys.CA = noKey; return l.connect("deploy") },
			"iapmesh: no key yet (request 4f1c)", "no key yet"},
		"no host key": {func(l *proxiedConn) error { l.keys.Host = noKey; return l.connect("deploy") },
			"iapmesh: no key yet (request 4f1c)", "no key yet"},
		"a silent server": {func(l *proxiedConn) error { return l.dial("deploy") }, "refusal: ", "timeout"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := newProxiedConn(t)
				err := c.connect(l)
				if err == nil || !strings.Contains(l.banner+err.Error(), c.user) {
					t.Fatalf("the user got the banner %q and error %v, want %q", l.banner, err, c.user)
				}
				if <-l.served; l.err == nil || !strings.Contains(l.err.Error(), c.record) {
					t.Errorf("Serve returned %v, want an error with %q for the audit log", l.err, c.record)
				}
				if l.cert != nil && name != "another CA" {
					t.Error("the gateway presented a certificate to the server, want none for a refused login")
				}
			})
		})
	}
}

func TestStalledOrInvalidHandshakeEndsConnection(t *testing.T) {
	t.Parallel()
	for sent, want := range map[string]string{
		"": os.ErrDeadlineExceeded.Error(), "SSH-2.0-x\r\n\x7f\x00\x00\x00\x00": "packet too large",
		strings.Repeat("x", 300): "version",
	} {
		synctest.Test(t, func(t *testing.T) {
			l, began := newProxiedConn(t), time.Now()
			l.serve()
			go readAll(l.userEnd)
			_, _ = io.WriteString(l.userEnd, sent)
			if <-l.served; l.err == nil || !strings.Contains(l.err.Error(), want) || time.Since(began) > 30*time.Second {
				t.Errorf("handshake %.20q ended after %s with error %v, want %q within 30s", sent, time.Since(began), l.err, want)
			}
		})
	}
}

func TestLoginRequiresTrustedHostKeyOrHostCertificate(t *testing.T) {
	t.Parallel()
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must.Do(t, err)
	otherType, err := ssh.NewSignerFromKey(private)
	must.Do(t, err)

	key, ca, other := newKey(t), newKey(t), newKey(t)
	certified := func(key, ca ssh.Signer, change func(*ssh.Certificate)) []ssh.Signer {
		c := &ssh.Certificate{Key: key.PublicKey(), CertType: ssh.HostCert, ValidBefore: ssh.CertTimeInfinity,
			ValidPrincipals: []string{"build.internal"}}
		if change != nil {
			change(c)
		}

		// SignCert refuses a certificate without principals, which ssh-keygen makes by default.
		c.SignatureKey = ca.PublicKey()
		unsigned := c.Marshal() // ends with the length of the missing signature
		c.Signature = must.Get(ca.Sign(rand.Reader, unsigned[:len(unsigned)-4]))

		signer, err := ssh.NewCertSigner(c, key)
		must.Do(t, err)
		return []ssh.Signer{key, signer}
	}

	forged := certified(key, other, nil)
	forged[1].PublicKey().(*ssh.Certificate).SignatureKey = ca.PublicKey()
	for name, c := range map[string]struct {
		route  string
		server []ssh.Signer
		ok     bool
	}{
		"one of its keys":        {authorizedKey(key), []ssh.Signer{otherType, key}, true},
		"the second line":        {authorizedKey(other) + authorizedKey(key), []ssh.Signer{key}, true},
		"a key with certificate": {authorizedKey(key), certified(key, other, nil), true},
		"its CA":                 {authorizedKey(ca), certified(key, ca, nil), true},
		"a CA of another type":   {authorizedKey(ca), append(certified(otherType, ca, nil), key), true},
		"another key":            {authorizedKey(other), []ssh.Signer{key}, false},
		"another type":           {authorizedKey(key), []ssh.Signer{otherType}, false},
		"another CA":             {authorizedKey(ca), certified(key, other, nil), false},
		"a forged certificate":   {authorizedKey(ca), forged, false},
		"another host": {authorizedKey(ca),
			certified(key, ca, func(c *ssh.Certificate) { c.ValidPrincipals = []string{"other"} }), false},
		"no host": {authorizedKey(ca), certified(key, ca, func(c *ssh.Certificate) { c.ValidPrincipals = nil }), false},
		"expired": {authorizedKey(ca), certified(key, ca, func(c *ssh.Certificate) { c.ValidBefore = 1 }), false},
		"a user":  {authorizedKey(ca), certified(key, ca, func(c *ssh.Certificate) { c.CertType = ssh.UserCert }), false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newProxiedConn(t)
				l.stream.Upstream.HostKey, l.serverKeys = c.route, c.server
				err := l.connect("deploy")
				if (err == nil) != c.ok || !c.ok && (l.cert != nil || !strings.Contains(l.banner, "host key")) {
					t.Errorf("login returned error %v and banner %q, want success: %t", err, l.banner, c.ok)
				}
			})
		})
	}
}
