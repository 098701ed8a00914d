package usercmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
)

// withLogin runs a call that needs the user's login. If the login is missing or has ended and a person is
// present, it signs in and runs the call again. Otherwise its error names the command that signs in. host is
// the host that call contacts, or "" for the sign-in host.
func withLogin(ctx context.Context, c *cli.Context, host string, call func(userclient.Client) error) error {
	guard := newLoginGuard(c)
	// A script may ask for a token for each request, and could not sign in anyway, so it is spared the check.
	client := userclient.Client{Timeout: c.Timeout, Progress: c.Stderr, CheckTokens: guard.auto != nil}
	return guard.do(ctx, host, func() error { return call(client) })
}

// loginGuard is withLogin for a command that makes many calls. After a failed sign-in, it opens no more tabs.
type loginGuard struct{ auto *userclient.AutoSignIn } // auto is nil if nobody could confirm a sign-in

func newLoginGuard(c *cli.Context) loginGuard {
	if inCI() || !hasBrowser() {
		return loginGuard{}
	}
	terminal, err := system.OpenTerminal()
	if err != nil {
		return loginGuard{}
	}
	_ = terminal.Close() // nothing was written

	return loginGuard{&userclient.AutoSignIn{
		Client: userclient.Client{Timeout: c.Timeout},
		Browse: func(address string) error {
			tellUser("iapmesh: sign in and confirm in your browser, on this computer, within "+
				phrase.About(userclient.AutoSignInWait)+":", "  "+address)
			if err := browserCommand(address).Run(); err != nil {
				return fmt.Errorf("open a browser: %w", err)
			}
			return nil
		},
		Waiting: func() { tellUser("iapmesh: waiting for you to sign in in your browser, or with: iapmesh login") },
	}}
}

func (g loginGuard) do(ctx context.Context, host string, call func() error) error {
	if g.auto == nil {
		return signInAt(host, call())
	}
	return signInAt(host, g.auto.Do(ctx, host, call))
}

// inCI reports whether the command runs in a CI job, which may have a pseudo-terminal and a virtual display.
// Most systems set CI. The other variables are set by Jenkins, TeamCity and Azure Pipelines.
func inCI() bool {
	return slices.ContainsFunc([]string{"CI", "JENKINS_URL", "TEAMCITY_VERSION", "TF_BUILD"}, func(name string) bool {
		return !slices.Contains([]string{"", "0", "false"}, strings.ToLower(os.Getenv(name)))
	})
}

// tellUser writes to the controlling terminal. Standard output is the tunnel or the token, and the calling
// program may discard standard error. Lines end in \r\n because that program may have set raw mode.
func tellUser(lines ...string) {
	terminal, err := system.OpenTerminal()
	if err != nil {
		return
	}
	defer terminal.Close()

	for _, line := range lines {
		fmt.Fprint(terminal, escape.Line(line)+"\r\n")
	}
}

// signInFirst is signInAt for a call to the sign-in host.
func signInFirst(err error) error { return signInAt("", err) }

// signInAt adds the command that signs in for host, if err calls for a new login.
func signInAt(host string, err error) error {
	host = cmp.Or(host, userclient.RememberedHost())
	switch {
	case !fault.Is(err, fault.Unauthenticated):
		return err
	case host == "":
		return cli.Hint(err, "Sign in: iapmesh login HOST, with the host of any application.")
	case errors.Is(err, userclient.ErrOtherMesh):
		return cli.Hint(err, "Check the host name. If you trust its mesh, replace your login: iapmesh login %s",
			shell.Operand(host))
	}
	return cli.Hint(err, "Sign in: iapmesh login %s", shell.Operand(host))
}
