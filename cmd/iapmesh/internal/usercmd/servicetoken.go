package usercmd

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/service"
)

// connectionTokenTTL is the lifetime of the token that is signed for a connection. The connection ends with
// its token, so this must be long enough for a backup.
const connectionTokenTTL = 24 * time.Hour

// signToken signs a token locally with a service key and prints it. address is HOST or HOST:PORT.
func signToken(c *cli.Context, address, keyFile string, ttl time.Duration, forKubectl bool) error {
	if ttl > keyring.MaxKeyTTL {
		return cli.Usagef("--ttl: cannot exceed the maximum key "+
			"lifetime of %d days", keyring.MaxKeyTTL/(24*time.Hour))
	}
	if strings.Contains(address, "*") {
		return cli.Usagef("a token is valid for one host: for a fleet, pass --key-file to \"iapmesh ssh-config\"")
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

// serviceFlags are the flags with which a service connects instead of the signed-in user.
type serviceFlags struct{ keyFile, tokenFile string }

func (s *serviceFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&s.keyFile, "key-file", "", "`FILE` with a service key, which signs a token for "+
		"each connection")
	cmd.Flags().StringVar(&s.tokenFile, "token-file", "", "`FILE` with a service token, reread for "+
		"each connection")
}

// chosen returns the flag that is set and its file, or empty strings for a user. An empty value, as from an
// unset variable, is an error, so that a job never acts as the user instead.
func (s *serviceFlags) chosen(cmd *cobra.Command) (flag, file string, _ error) {
	switch key, token := cmd.Flags().Changed("key-file"), cmd.Flags().Changed("token-file"); {
	case key && token:
		return "", "", cli.Usagef("use --key-file or --token-file, not both")
	case key:
		flag, file = "--key-file", s.keyFile
	case token:
		flag, file = "--token-file", s.tokenFile
	}

	if flag != "" && file == "" {
		return "", "", cli.Usagef("%s: the file name is empty", flag)
	}
	return flag, file, nil
}

// tokens returns a function that provides the token for each connection to host, or nil for a user.
func (s *serviceFlags) tokens(ctx context.Context, c *cli.Context, host string) func() (string, error) {
	switch {
	case s.tokenFile != "":
		return rereading(ctx, s.tokenFile, func() (string, error) { return readToken(c, s.tokenFile) })
	case s.keyFile == "":
		return nil
	}

	readKey := rereading(ctx, s.keyFile, func() (keyring.ProvisioningSecret, error) { return c.ReadKey(s.keyFile) })
	return func() (string, error) {
		key, err := readKey()
		if err != nil {
			return "", err
		}
		now := time.Now()
		return service.SignToken(key, host, now, now.Add(connectionTokenTTL))
	}
}

// rereading returns read itself for a regular file, whose secret may be rotated. For a pipe, it returns a
// function that reads once and repeats the result, and that stops waiting for the writer when ctx is done.
func rereading[T any](ctx context.Context, file string, read func() (T, error)) func() (T, error) {
	if !isStream(file) {
		return read
	}

	once := sync.OnceValues(read)
	return func() (none T, _ error) {
		done := make(chan struct{})
		go func() { // the read cannot be interrupted, so this may run until the process exits
			defer close(done)
			_, _ = once()
		}()

		if err := wait.For(ctx, done); err != nil {
			return none, fmt.Errorf("read %s: %w", file, err)
		}
		return once()
	}
}

// isStream reports whether a file is standard input, a pipe or similar, and so can be read only once.
func isStream(file string) bool {
	info, err := os.Stat(file)
	return isStdin(file) || strings.HasPrefix(file, "/dev/fd/") || err == nil && !info.Mode().IsRegular()
}

func isStdin(file string) bool { return file == "-" || file == "/dev/stdin" || file == "/dev/fd/0" }

func readToken(c *cli.Context, file string) (string, error) {
	text, err := c.ReadInput(file, cli.MaxSecretBytes)
	if err != nil {
		return "", fmt.Errorf("--token-file: %w", err)
	}

	token := strings.TrimSpace(string(text))
	if token == "" {
		return "", cli.Hint(fault.New(fault.Invalid, "--token-file %s is empty", file),
			"Check the command that writes the token.")
	}
	if _, err := keyring.ParseSecret(token); err == nil {
		return "", cli.Usagef("--token-file %s contains a key: use --key-file", file)
	}
	return token, nil
}
