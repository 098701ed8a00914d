package ssh

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// certificateLife is how long a user certificate is valid. Its start time is backdated to allow for clock
// skew on the server.
const certificateLife = time.Minute

var errHostKey = errors.New("the route's host_key does not match")

// logIn logs in to the server and sets c.upstream. On error, it also returns the message to show to the user.
func (c *connection) logIn(account string) (line string, err error) {
	if err := c.Permit.Authorize(policy.Operation{Account: account}); err != nil {
		return c.Refusal(err), err
	}

	permits := map[string]string{"permit-pty": "", "permit-user-rc": ""}
	if c.Route.SSH.Forward || c.Route.SSH.ForwardRemote {
		permits["permit-port-forwarding"] = ""
	}
	if c.Route.SSH.ForwardAgent {
		permits["permit-agent-forwarding"] = ""
	}
	id := fmt.Sprintf("request=%s subject=%s user=%s", c.RequestID, c.Subject, c.User)
	signer, err := certify(c.keys.CA, account, id, ssh.Permissions{Extensions: permits})
	if err != nil {
		c.LoginFailed(account, "", probe.Harmless)
		return c.line("%v", err), err
	}

	h := handshake{upstream: c.Upstream, account: account, signer: signer}
	_ = c.Server.SetDeadline(time.Now().Add(loginWait))
	server, err := h.run(c.Server)
	switch {
	case err == nil:
		_ = c.Server.SetDeadline(time.Time{})
		c.upstream = server
		c.running.Go(func() { ssh.DiscardRequests(server.requests) })
		c.LoggedIn(account, "")
		return "", nil
	case errors.Is(err, errHostKey) && c.Upstream.Server == resource.AnyServer:
		line = c.line("The server has no valid host certificate for this name. Check the name, or contact an " +
			"administrator.")
	case errors.Is(err, errHostKey):
		line = c.line("The server's host key does not match the route's host_key. Contact an administrator.")
	case isRefusal(err):
		line = c.line("The server does not accept the certificate for %q. The account must exist, the server's "+
			"clock must be correct, and TrustedUserCAKeys must contain the output of \"iapmesh "+
			"ssh-ca %s\".", account, c.Route.Name)
	default:
		line = c.Refusal(err)
	}

	c.LoginFailed(account, "", h.risk)
	return line, fmt.Errorf("log in to the server: %w", err)
}

// isRefusal reports whether the server rejected the certificate. The library has no error type for this.
func isRefusal(err error) bool { return strings.Contains(err.Error(), "unable to authenticate") }

// certify generates a key and a certificate for a single login.
func certify(
	openCA func() (ssh.Signer, error), account, id string, permissions ssh.Permissions,
) (ssh.Signer, error) {
	ca, err := openCA()
	if err != nil {
		return nil, err
	}

	_, private, _ := ed25519.GenerateKey(nil) // it never fails
	key, err := ssh.NewSignerFromKey(private)
	if err != nil {
		return nil, fmt.Errorf("make a key: %w", err)
	}

	now := time.Now()
	cert := &ssh.Certificate{
		Key: key.PublicKey(), CertType: ssh.UserCert, ValidPrincipals: []string{account}, KeyId: id,
		ValidAfter: uint64(now.Add(-keyring.Skew).Unix()), ValidBefore: uint64(now.Add(certificateLife).Unix()),
		Permissions: permissions,
	}
	if err := cert.SignCert(rand.Reader, ca); err != nil {
		return nil, fmt.Errorf("sign a certificate: %w", err)
	}
	return ssh.NewCertSigner(cert, key)
}

// handshake is one login attempt on a server.
type handshake struct {
	upstream resource.Upstream
	account  string
	signer   ssh.Signer
	risk     probe.Risk // the risk of repeating the attempt, if it failed
}

func (h *handshake) run(conn net.Conn) (*client, error) {
	keys, err := h.upstream.HostKeys()
	if err != nil {
		return nil, err
	}
	address, err := url.Parse(h.upstream.URL)
	if err != nil {
		return nil, err
	}

	offer := func() ([]ssh.Signer, error) {
		h.risk = probe.BansAddress
		return []ssh.Signer{h.signer}, nil
	}
	var c client
	c.Conn, c.opened, c.requests, err = ssh.NewClientConn(conn, address.Host, &ssh.ClientConfig{
		Config: algorithms(), User: h.account, Auth: []ssh.AuthMethod{ssh.PublicKeysCallback(offer)},
		HostKeyAlgorithms: hostKeys(keys).algorithms(),
		HostKeyCallback: func(_ string, _ net.Addr, key ssh.PublicKey) error {
			return hostKeys(keys).check(address.Hostname(), key, h.upstream.Server == resource.AnyServer)
		},
	})

	if err != nil && isRefusal(err) { // includes servers that accept no public keys at all
		h.risk = probe.BansAddress
	}
	return &c, err
}

// client is an authenticated connection to a server.
type client struct {
	ssh.Conn
	opened   <-chan ssh.NewChannel
	requests <-chan *ssh.Request
}

// refuseAll rejects all channels and requests from the server until the connection ends.
func (c *client) refuseAll() {
	var both sync.WaitGroup
	both.Go(func() { ssh.DiscardRequests(c.requests) })
	rejectAll(c.opened)
	both.Wait()
}

// hostKeys holds the keys from the route's host_key. Each is a server key or a CA that signs host
// certificates.
type hostKeys []ssh.PublicKey

// algorithms orders the host key algorithms so that a server with several keys presents one that we can
// verify. It prefers a certificate for a known key type, then any certificate, then a plain key of a known
// type. The remaining algorithms come last, so that a mismatch produces a clear error.
func (h hostKeys) algorithms() []string {
	rank := func(algorithm string) (rank int) {
		plain, certified := strings.CutSuffix(algorithm, "-cert-v01@openssh.com")
		if strings.HasPrefix(plain, "rsa-sha2-") {
			plain = ssh.KeyAlgoRSA
		}
		if !certified {
			rank = 2
		}
		if !slices.ContainsFunc(h, func(key ssh.PublicKey) bool { return key.Type() == plain }) {
			rank++
		}
		return rank
	}
	all := ssh.SupportedAlgorithms().HostKeys
	slices.SortStableFunc(all, func(a, b string) int { return rank(a) - rank(b) })
	return all
}

func (h hostKeys) has(key ssh.PublicKey) bool {
	return slices.ContainsFunc(h, func(k ssh.PublicKey) bool { return bytes.Equal(k.Marshal(), key.Marshal()) })
}

// check verifies the key or certificate that host presented. onlyCA requires a certificate. It is set when
// the user chose the host name, because a plain key proves nothing about that name.
func (h hostKeys) check(host string, key ssh.PublicKey, onlyCA bool) error {
	cert, certified := key.(*ssh.Certificate)
	if certified {
		key = cert.Key
	}
	switch {
	case h.has(key) && !onlyCA:
		return nil
	case !certified || !h.has(cert.SignatureKey):
		return fmt.Errorf("%w: the server has shown %s %s", errHostKey, key.Type(), ssh.FingerprintSHA256(key))
	case cert.CertType != ssh.HostCert || len(cert.ValidPrincipals) == 0:
		return fmt.Errorf("%w: the server's certificate names no host", errHostKey)
	}
	if err := new(ssh.CertChecker).CheckCert(host, cert); err != nil {
		return fmt.Errorf("%w: the server's certificate: %w", errHostKey, err)
	}
	return nil
}
