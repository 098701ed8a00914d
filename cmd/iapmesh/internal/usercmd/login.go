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
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// NewLoginCommand returns the command "iapmesh login".
func NewLoginCommand(c *cli.Context) *cobra.Command {
	var signOut, noBrowser bool
	var stepUp string
	cmd := &cobra.Command{
		Use: "login [HOST]", Short: "Sign in with SSO to access applications from the CLI",
		Long: `Sign in as a user, for commands such as "iapmesh token" and "iapmesh connect". HOST is the host
name of any application in the mesh. The command opens your browser, where you sign in with your
identity provider and confirm. It then prints when the login expires.

The CLI remembers the mesh, so you need HOST only once. When the login has ended, "iapmesh connect"
and "iapmesh token" open the browser by themselves if they run in a terminal.

On a headless machine, such as a server or container, the command prints a URL instead. Open the URL
on any computer, confirm, and paste the code shown on the page.

If an application requires recent MFA, a passkey or a managed device, its error message shows the
--step-up command to run. Step-up authentication does not interrupt open connections. To verify a
managed device, you must use a browser on this computer.

The CLI shares your browser's session; use --sign-out to log out of both. To administer the mesh,
use "iapmesh admin login" instead.`,
		Example: `  iapmesh login billing.example.com
  iapmesh login --no-browser
  iapmesh login db.example.com --step-up mfa
  iapmesh login --sign-out`,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case signOut && len(args) > 0:
				return cli.Usagef("--sign-out takes no HOST")
			case signOut:
				return signOutUser(cmd.Context(), c)
			case len(args) == 0:
				args = []string{userclient.RememberedHost()}
				if args[0] == "" {
					return cli.Usagef("HOST is missing: for the first login, give the host of any application")
				}
			}

			if !cmd.Flags().Changed("no-browser") {
				noBrowser = !hasBrowser()
			}

			requirements, err := identity.ParseStepUp(stepUp)
			switch {
			case err != nil:
				return cli.Usage(err)
			case noBrowser && len(requirements.Devices) > 0:
				return cli.Usagef("verifying a managed device requires a browser on this computer: run the command on " +
					"the device itself, without --no-browser (if it has no display variable, add --no-browser=false)")
			}
			return signInUser(cmd.Context(), c, args[0], noBrowser, requirements)
		},
	}

	cmd.Flags().BoolVar(&signOut, "sign-out", false, "sign out of the CLI and your browser, in every region")
	cmd.Flags().BoolVar(&noBrowser, "no-browser", false, "print a URL to open on another computer (default: "+
		"true if there is no display)")
	cmd.Flags().StringVar(&stepUp, "step-up", "",
		"sign in again to meet these comma-separated `REQUIREMENTS`: mfa, fresh, acr=CLASS, device=AUTHORITY")
	return cmd
}

// hasBrowser reports whether a browser is likely to open on the user's own screen.
func hasBrowser() bool {
	if runtime.GOOS == "darwin" || runtime.GOOS == "windows" {
		return os.Getenv("SSH_CONNECTION") == ""
	}
	return os.Getenv("DISPLAY")+os.Getenv("WAYLAND_DISPLAY") != ""
}

func signInUser(ctx context.Context, c *cli.Context, application string, noBrowser bool, stepUp identity.StepUp) error {
	host, err := userclient.ParseHost(application)
	if err != nil {
		return cli.Usage(err)
	}

	client, in := userclient.Client{Timeout: c.Timeout, StepUp: stepUp.String(), Progress: c.Stderr}, userclient.SignedIn{}
	if noBrowser {
		in, err = client.SignInElsewhere(ctx, host, askForCode(ctx, c))
	} else if err = client.CheckName(ctx, host); err != nil {
		return cli.Hint(err, "Check the host name.")
	} else {
		in, err = client.SignIn(ctx, host, showInBrowser(c))
	}
	if err != nil {
		return err
	}

	fmt.Fprintf(c.Stdout, "signed in at %s; the credential is in %s\n", in.Host, in.StoredIn)
	if !in.Expires.IsZero() {
		fmt.Fprintf(c.Stdout, "the login expires in %s, at %s\n", phrase.About(max(0, time.Until(in.Expires))),
			phrase.Time(in.Expires))
	}
	fmt.Fprintln(c.Stdout, "to see what you can access, run: iapmesh get applications")
	return nil
}

func askForCode(ctx context.Context, c *cli.Context) func(address string) (string, error) {
	return func(address string) (string, error) {
		c.Note("Open this address in a browser on any computer, and confirm:\n  %s\nPaste the code from the page here:",
			address)
		return readLine(ctx, c)
	}
}

func showInBrowser(c *cli.Context) func(address string) {
	return func(address string) {
		c.Note("Sign in and confirm in your browser, on this computer:\n  %s", address)
		if cmd := browserCommand(address); cmd.Start() == nil { // otherwise the user can open the printed URL
			go func() { _ = cmd.Wait() }()
		}
	}
}

// readLine reads a line from standard input. It returns "" if no input is available.
func readLine(ctx context.Context, c *cli.Context) (string, error) {
	lines := make(chan string, 1)
	go func() { // the read cannot be interrupted, so this may run until the process exits
		line, _ := bufio.NewReader(io.LimitReader(c.Stdin, 4<<10)).ReadString('\n')
		lines <- line
	}()
	select {
	case line := <-lines:
		return line, nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

// browserCommand returns the command that opens a URL in the browser. The command may become the browser, so
// it survives the CLI and Ctrl-C.
func browserCommand(address string) *exec.Cmd {
	name, args := "xdg-open", []string{address}
	switch runtime.GOOS {
	case "darwin":
		name = "open"
	case "windows":
		name, args = "rundll32", []string{"url.dll,FileProtocolHandler", address}
	}
	cmd := exec.CommandContext(context.Background(), name, args...)
	system.OwnProcessGroup(cmd)
	return cmd
}

func signOutUser(ctx context.Context, c *cli.Context) error {
	if err := (userclient.Client{Timeout: c.Timeout, Progress: c.Stderr}).SignOut(ctx); err != nil {
		return signInFirst(err)
	}
	fmt.Fprintln(c.Stdout, "signed out")
	return nil
}

// NewTokenCommand returns the command "iapmesh token".
func NewTokenCommand(c *cli.Context) *cobra.Command {
	keyFile, ttl, forKubectl := "", cli.Lifetime(time.Hour), false
	cmd := &cobra.Command{
		Use: "token HOST", Short: "Print a bearer token for calling an application",
		Long: `Print a bearer token for calling the application at HOST from curl or a script, as the user
signed in with "iapmesh login". The token is valid only for that host and expires within an hour.
Anyone who has the token can act as you on that host, so do not store it or send it anywhere else.
In a terminal, the command opens your browser if your login has ended.

Use --key-file to create a token for a service (see "iapmesh issue key --service"). Service tokens are
signed locally, without contacting the mesh. For a client that can only store a static password, use
--ttl to create a long-lived token. A token never outlives its key.`,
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
			case cmd.Flags().Changed("key-file"):
				return cli.Usagef("--key-file: the file name is empty")
			case cmd.Flags().Changed("ttl"):
				return cli.Usagef("--ttl requires --key-file: the mesh sets the lifetime of user tokens")
			case forKubectl:
				return userExecCredential(cmd.Context(), c, host)
			}

			return withLogin(cmd.Context(), c, host, func(client userclient.Client) error {
				token, err := client.Token(cmd.Context(), host)
				if err == nil {
					fmt.Fprintln(c.Stdout, token)
				}
				return err
			})
		},
	}

	cmd.Flags().StringVar(&keyFile, "key-file", "", "read the service key from `FILE`; - for standard input")
	cmd.Flags().Var(&ttl, "ttl", "with --key-file, the token lifetime, such as 8h or 30d (default 1h)")
	cmd.Flags().BoolVar(&forKubectl, "exec-credential", false,
		"print the token in kubectl's credential plugin format, as used by \"iapmesh kubeconfig\"")
	return cmd
}
