package usercmd

import (
	"fmt"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/service"
)

// signToken signs a token locally with a service key and prints it. address is HOST or HOST:PORT.
func signToken(c *cli.Context, address, keyFile string, ttl time.Duration, forKubectl bool) error {
	if ttl > keyring.MaxKeyTTL {
		return cli.Usagef("--ttl: cannot exceed the maximum key "+
			"lifetime of %d days", keyring.MaxKeyTTL/(24*time.Hour))
	}

	key, err := c.ReadKey(keyFile)
	if err != nil {
		return err
	}

	host, now := url.URL{Host: address}, time.Now()
	token, err := service.SignToken(key, host.Hostname(), now, now.Add(ttl))
	if err != nil {
		return err
	}

	if forKubectl {
		return printExecCredential(c, token, now.Add(ttl))
	}
	_, err = fmt.Fprintln(c.Stdout, token)
	return err
}
