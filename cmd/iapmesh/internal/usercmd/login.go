package usercmd

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/userclient"
)

// NewLoginCommand returns the command "iapmesh login".
func NewLoginCommand(c *cli.Context) *cobra.Command {
	var signOut, noBrowser bool
	var stepUp string
	cmd := &cobra.Command{
		Use: "login [HOST]", Short: "Sign in as a user, to open applications from the command line",
		Long: `Sign in as a user, to open applications from the command line with "iapmesh token". HOST is the host of any
application. The command opens your browser, where you sign in as always and confirm.

On a computer without a browser, such as a server or a container, the command prints an address instead. Open
it in a browser on any computer, confirm there, and paste the code that the page shows.

If an application needs a fresh second factor, a passkey or a managed device, its refusal prints this command
with --step-up. Connections that are open stay open. A managed device counts only with the browser of this
computer.

The command line uses the session of your browser. --sign-out ends it. Administrators do not need this
command to administer the mesh: they have a profile.`,
		Example: `  iapmesh login billing.example.com
  iapmesh login billing.example.com --no-browser
  iapmesh login db.example.com --step-up mfa
  iapmesh login --sign-out`,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case signOut && len(args) > 0:
				return cli.Usagef("--sign-out takes no HOST")
			case signOut:
				return signOutUser(cmd.Context(), c)
			case len(args) == 0:
				return cli.Usagef("HOST is missing")
			}
			if !cmd.Flags().Changed("no-browser") {
				noBrowser = !hasBrowser()
			}
			way, err := identity.ParseStepUp(stepUp)
			switch {
			case err != nil:
				return cli.Usage(err)
			case noBrowser && len(way.Devices) > 0:
				return cli.Usagef("a managed device counts only with a browser on this computer: run the command on " +
					"the device itself, without --no-browser (if it has no display variable, add --no-browser=false)")
			}
			return signInUser(cmd.Context(), c, args[0], noBrowser, way)
		},
	}
	cmd.Flags().BoolVar(&signOut, "sign-out", false, "end the session, in every region and in your browser")
	cmd.Flags().BoolVar(&noBrowser, "no-browser", false, "use a browser on another computer (default: if there is no display here)")
	cmd.Flags().StringVar(&stepUp, "step-up", "",
		"sign in anew and bring `WHAT` an application needs: mfa, fresh, acr=CLASS or device=AUTHORITY, with commas")
	return cmd
}

// hasBrowser reports whether a browser could open on the screen in front of the user.
func hasBrowser() bool {
	if runtime.GOOS == "darwin" || runtime.GOOS == "windows" {
		return os.Getenv("SSH_CONNECTION") == ""
	}
	return os.Getenv("DISPLAY")+os.Getenv("WAYLAND_DISPLAY") != ""
}

func signInUser(ctx context.Context, c *cli.Context, application string, elsewhere bool, way identity.StepUp) error {
	host, err := userclient.ParseHost(application)
	if err != nil {
		return cli.Usage(err)
	}
	client, in := userclient.Client{Timeout: c.Timeout, StepUp: way.String()}, userclient.SignedIn{}
	if elsewhere {
		in, err = client.SignInElsewhere(ctx, host, func(address string) (string, error) {
			c.Note("Open this address in a browser on any computer, and confirm:\n  %s\nPaste the code from the page here:",
				address)
			return readLine(ctx, c)
		})
	} else {
		in, err = client.SignIn(ctx, host, func(address string) {
			c.Note("Sign in and confirm in your browser, on this computer:\n  %s", address)
			openBrowser(ctx, address)
		})
	}
	if err != nil {
		return err
	}
	fmt.Fprintf(c.Stdout, "signed in at %s; the credential is in %s\n", in.Host, in.StoredIn)
	return nil
}

// readLine reads what the user enters; nothing if they cannot.
func readLine(ctx context.Context, c *cli.Context) (string, error) {
	entered := make(chan string, 1)
	go func() { // nothing can interrupt it; it ends with the process
		line, _ := bufio.NewReader(io.LimitReader(c.Stdin, 4<<10)).ReadString('\n')
		entered <- line
	}()
	select {
	case line := <-entered:
		return line, nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

// openBrowser tries to open an address. If it fails, the user can open the address, which is printed.
func openBrowser(ctx context.Context, address string) {
	name, args := "xdg-open", []string{address}
	switch runtime.GOOS {
	case "darwin":
		name = "open"
	case "windows":
		name, args = "rundll32", []string{"url.dll,FileProtocolHandler", address}
	}
	cmd := exec.CommandContext(context.WithoutCancel(ctx), name, args...)
	if cmd.Start() == nil {
		go func() { _ = cmd.Wait() }()
	}
}

func signOutUser(ctx context.Context, c *cli.Context) error {
	if err := (userclient.Client{Timeout: c.Timeout}).SignOut(ctx); err != nil {
		return signInFirst(err)
	}
	fmt.Fprintln(c.Stdout, "signed out")
	return nil
}

// NewTokenCommand returns the command "iapmesh token".
func NewTokenCommand(c *cli.Context) *cobra.Command {
	keyFile, ttl, forKubectl := "", cli.Lifetime(time.Hour), false
	cmd := &cobra.Command{
		Use: "token HOST", Short: "Print a token, to open an application from the command line",
		Long: `Print a token, to open an application from the command line, as the user who has signed in with "iapmesh
login". The application and the policies treat the caller as this user. The token is for this host only, and
expires within the hour. Whoever has it can act as you there: do not store it, and do not send it elsewhere.

With --key-file, the token is for the service whose key this is ("iapmesh issue key --service"). The command
signs it on this machine, without the mesh. If a program can only store a fixed password, make a token that
lasts longer with --ttl. It ends with the key at the latest.`,
		Example: `  curl -H "Authorization: Bearer $(iapmesh token api.example.com)" https://api.example.com/
  iapmesh token shop.example.com --key-file ci-shop.key --ttl 30d`,
		RunE: func(cmd *cobra.Command, args []string) error {
			host, err := userclient.ParseHost(args[0])
			if err != nil {
				return cli.Usage(err)
			}
			switch {
			case keyFile != "":
				return signToken(c, host, keyFile, time.Duration(ttl), forKubectl)
			case cmd.Flags().Changed("ttl"):
				return cli.Usagef("--ttl needs --key-file: the mesh says how long a user's token lasts")
			case forKubectl:
				return userExecCredential(cmd.Context(), c, host)
			}
			token, err := userclient.Client{Timeout: c.Timeout}.Token(cmd.Context(), host)
			if err != nil {
				return signInFirst(err)
			}
			fmt.Fprintln(c.Stdout, token)
			return nil
		},
	}
	cmd.Flags().StringVar(&keyFile, "key-file", "", "`FILE` with the key of a service, or - for standard input")
	cmd.Flags().Var(&ttl, "ttl", "with --key-file: for how long the token lasts, such as 8h or 30d (default 1h)")
	cmd.Flags().BoolVar(&forKubectl, "exec-credential", false,
		"print it as a credential plugin of kubectl does; the file of \"iapmesh kubeconfig\" uses this")
	return cmd
}

func signInFirst(err error) error {
	if fault.Is(err, fault.Unauthenticated) {
		return cli.Hint(err, "Sign in: iapmesh login HOST, with the host of any application.")
	}
	return err
}
