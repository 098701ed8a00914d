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
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/policy"
)

// certificateLife is how long a certificate lasts. It begins earlier, for a server whose clock is behind.
const certificateLife = time.Minute

var errHostKey = errors.New("the route's host_key does not match")

// logIn sets c.upstream. With an error, it returns the line for the user.
func (c *connection) logIn(account string) (line string, err error) {
	if err := c.Permit.Authorize(policy.Operation{Account: account}); err != nil {
		return c.Refusal(err), err
	}
	signer, err := c.certify(account)
	if err != nil {
		return c.line("%v", err), err
	}
	switch err = c.shakeHands(account, signer); {
	case err == nil:
		return "", nil
	case errors.Is(err, errHostKey):
		line = c.line("The server's host key is not the one that the route names. Tell an administrator.")
	case strings.Contains(err.Error(), "unable to authenticate"): // the library has no type for it
		line = c.line("The server does not accept the certificate for %q. It needs this account, the right "+
			"time, and the file of \"iapmesh ssh-ca %s\" as TrustedUserCAKeys.", account, c.Route.Name)
	default:
		line = c.Refusal(err)
	}
	return line, fmt.Errorf("log in to the server: %w", err)
}

// certify makes a key and its certificate, for one login.
func (c *connection) certify(account string) (ssh.Signer, error) {
	ca, err := c.keys.CA()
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
		Key: key.PublicKey(), CertType: ssh.UserCert, ValidPrincipals: []string{account},
		KeyId:      fmt.Sprintf("request=%s subject=%s user=%s", c.RequestID, c.Subject, c.User),
		ValidAfter: uint64(now.Add(-keyring.Skew).Unix()), ValidBefore: uint64(now.Add(certificateLife).Unix()),
	}
	cert.Extensions = map[string]string{"permit-pty": "", "permit-user-rc": ""}
	if c.Route.SSH.Forward {
		cert.Extensions["permit-port-forwarding"] = ""
	}
	if err := cert.SignCert(rand.Reader, ca); err != nil {
		return nil, fmt.Errorf("sign a certificate: %w", err)
	}
	return ssh.NewCertSigner(cert, key)
}

func (c *connection) shakeHands(account string, signer ssh.Signer) error {
	keys, err := c.Upstream.HostKeys()
	if err != nil {
		return err
	}
	address, err := url.Parse(c.Upstream.URL)
	if err != nil {
		return err
	}
	_ = c.Server.SetDeadline(time.Now().Add(loginWait))
	upstream, opened, requests, err := ssh.NewClientConn(c.Server, address.Host, &ssh.ClientConfig{
		Config: algorithms(), User: account, Auth: []ssh.AuthMethod{ssh.PublicKeys(signer)},
		HostKeyAlgorithms: hostKeys(keys).algorithms(),
		HostKeyCallback: func(_ string, _ net.Addr, key ssh.PublicKey) error {
			return hostKeys(keys).check(address.Hostname(), key)
		},
	})
	if err != nil {
		return err
	}
	_ = c.Server.SetDeadline(time.Time{})
	c.upstream = upstream
	c.running.Go(func() { ssh.DiscardRequests(requests) })
	c.running.Go(func() { rejectAll(opened) })
	return nil
}

// hostKeys are those of host_key. Each is a key of the server, or a CA of its host certificate.
type hostKeys []ssh.PublicKey

// algorithms makes a server with several keys show one that can be checked: a certificate for a key of a
// known type, then any certificate, then such a key. The others come last, for a clear error.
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

// check checks what the server of this name has shown.
func (h hostKeys) check(host string, key ssh.PublicKey) error {
	cert, certified := key.(*ssh.Certificate)
	if certified {
		key = cert.Key
	}
	switch {
	case h.has(key):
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
