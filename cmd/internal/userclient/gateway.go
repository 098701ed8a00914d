package userclient

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state/sshca"
)

// Gateway asks a node for an application's scheme, in the form used by resource.Route.Gateway, which is empty
// for tcp://. It does not require a sign-in.
func (c Client) Gateway(ctx context.Context, to Application) (scheme string, err error) {
	err = c.get(ctx, to.Host, resource.TunnelPrefix+to.Port, func(resp *http.Response) error {
		scheme = resp.Header.Get(tunnel.HeaderGateways)
		if resp.StatusCode == http.StatusNoContent {
			return nil
		}
		return responseError(to.String(), resp)
	})
	return scheme, err
}

// KnownHosts fetches the mesh's SSH host key, which all nodes share, from the given host. It writes the key
// to a file for ssh's UserKnownHostsFile option. All hosts of a mesh share that file.
//
// For a wildcard, it asks an arbitrary matching name, which proxies answer whether or not there is such a
// server. If that fails, as without a wildcard DNS record, it asks the sign-in host.
func (c Client) KnownHosts(ctx context.Context, host string) (key, file string, err error) {
	key, err = c.hostKey(ctx, strings.ReplaceAll(host, "*", "iapmesh-host-key"))
	if err != nil && strings.Contains(host, "*") {
		var in signIn
		if read(signInFile, &in) != nil {
			return "", "", fmt.Errorf("every name that matches %s must lead to a proxy: %w", host, err)
		}
		key, err = c.hostKey(ctx, hostName(in.SignInHost))
	}
	if err != nil {
		return "", "", err
	}

	file, err = writeText(fmt.Sprintf("known_hosts-%.8x", sha256.Sum256([]byte(key))), []byte("* "+key+"\n"))
	return key, file, err
}

func (c Client) hostKey(ctx context.Context, host string) (key string, err error) {
	err = c.get(ctx, host, sshca.HostKeyPath, func(resp *http.Response) error {
		text, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer))
		if err != nil {
			return fault.New(fault.Unavailable, "ask %s: %w", host, err)
		}
		parsed, _, _, _, err := ssh.ParseAuthorizedKey(text)
		if err != nil || resp.StatusCode != http.StatusOK {
			return fault.New(fault.Unavailable, "%s has no SSH host key (%s): the mesh needs a route with ssh://",
				host, resp.Status)
		}
		key = strings.TrimSpace(string(ssh.MarshalAuthorizedKey(parsed)))
		return nil
	})
	return key, err
}

// get sends an unauthenticated request for one of the mesh's own paths, and passes the response to take.
func (c Client) get(ctx context.Context, host, path string, take func(*http.Response) error) error {
	var in signIn
	_ = read(signInFile, &in) // without a sign-in, the port defaults to 443
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+in.address(host)+path, nil)
	if err != nil {
		return fault.New(fault.Invalid, "ask %s: %w", host, err)
	}
	r.Header.Set(tunnel.HeaderGateways, tunnel.WhichGateway)
	client := c.httpClient()
	defer client.CloseIdleConnections()
	resp, err := client.Do(r)
	if err != nil {
		return fault.New(fault.Unavailable, "ask %s: %w", host, c.explain(err))
	}
	defer resp.Body.Close()
	return take(resp)
}

// address returns host with the sign-in host's port, which all hosts of the mesh share. The default port is
// omitted.
func (in signIn) address(host string) string {
	if _, port, err := net.SplitHostPort(in.SignInHost); err == nil {
		return net.JoinHostPort(host, port)
	}
	return host
}
