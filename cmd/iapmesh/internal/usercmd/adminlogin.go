package usercmd

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewAdminSessionCommands returns "iapmesh admin login" and "iapmesh admin logout". They are not verb-first,
// because "iapmesh login admin" already signs a user in at the host "admin".
func NewAdminSessionCommands(c *cli.Context) *cobra.Command {
	return cli.Group("admin", "Sign in or out as an administrator",
		newAdminLoginCommand(c), newAdminLogoutCommand(c))
}

// adminLogin holds the arguments of "iapmesh admin login".
type adminLogin struct {
	console, profileOut string
	service, tokenFile  string
	noBrowser           bool
}

// adminLoginResult is the command's output.
type adminLoginResult struct {
	Profile   string    `json:"profile"`
	Session   string    `json:"session"`
	Subject   string    `json:"subject"`
	Email     string    `json:"email,omitempty"`
	Role      string    `json:"role"`
	Zones     []string  `json:"zones,omitempty"`
	ExpiresAt time.Time `json:"expires_at"`
}

func newAdminLoginCommand(c *cli.Context) *cobra.Command {
	var l adminLogin
	cmd := &cobra.Command{
		Use: "login CONSOLE", Short: "Sign in with SSO or a CI token to administer the mesh",
		Long: `Sign in as an administrator, and write a profile that is valid for up to an hour. CONSOLE is the host
and port of the web console. Your role comes from your groups, and the audit log records your name. Commands,
Terraform and gRPC clients use the profile like any other. It never replaces a stored profile.

If a Zone names you as an editor, the profile can manage that zone's routes.

The command opens your browser, where you sign in with your identity provider and confirm. On a headless
machine, it prints a URL to open on any computer instead, and asks for the code shown there.

A CI job signs in as a Service with its platform's OIDC token, so it needs no stored secret. The token's only
audience must be iapmesh:admin@TRUST-DOMAIN, and each token works once.

An owner must first set console.command_line in Settings. A login needs the leader, so keep a stored profile
for emergencies.`,
		Example: `  iapmesh admin login console.example.com:8443
  iapmesh admin login console.example.com:8443 --profile-out work --no-browser
  iapmesh admin login console.example.com:8443 --service mesh-ci --token-file -`,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			l.console, err = userclient.ParseHost(args[0])
			if err != nil {
				return cli.Usagef("CONSOLE %.100q: expected a host and port, such as console.example.com:8443", args[0])
			}
			if (l.service == "") != (l.tokenFile == "") {
				return cli.Usagef("--service and --token-file must be used together")
			}
			if l.profileOut == "-" {
				return cli.Usagef("--profile-out must be a profile name or a file")
			}
			if strings.HasPrefix(l.tokenFile, "eyJ") && strings.Count(l.tokenFile, ".") == 2 {
				return cli.Usagef("--token-file takes a file, not the token itself: pipe the token to --token-file -")
			}

			l.service = strings.TrimPrefix(l.service, "service/")
			if !cmd.Flags().Changed("no-browser") {
				l.noBrowser = !hasBrowser()
			}
			return l.run(cmd.Context(), c)
		},
	}

	flags := cmd.Flags()
	flags.StringVar(&l.profileOut, "profile-out", "",
		"write the profile to this `NAME` or file (default: the selected profile)")
	flags.BoolVar(&l.noBrowser, "no-browser", false,
		"print a URL to open on another computer (default: true if there is no display)")
	flags.StringVar(&l.service, "service", "", "sign in as the Service with this `NAME`")
	flags.StringVar(&l.tokenFile, "token-file", "", "read the Service's OIDC token from `FILE`; - for standard input")
	return cmd
}

func (l adminLogin) run(ctx context.Context, c *cli.Context) error {
	ref := cmp.Or(l.profileOut, c.ProfileRef, os.Getenv("IAPMESH_PROFILE"), profile.DefaultName)
	if err := checkReplaceable(ref); err != nil {
		return err
	}

	p := new(profile.Profile)
	request, err := l.request(ctx, c, p)
	if err != nil {
		return err
	}
	grant, err := userclient.Client{Timeout: c.Timeout}.SignInAdmin(ctx, request)
	if fault.Is(err, fault.NotFound) {
		return cli.Hint(err, "Use a host from console.hosts in Settings, with the port of a control node's "+
			"listen.console.")
	}
	if err != nil {
		return err
	}

	profile.UseGrant(p, (*profile.Grant)(grant), l.command(ref))

	if err := checkReplaceable(ref); err != nil { // signing in may have taken minutes
		return err
	}
	path, err := p.Save(ref)
	if err != nil {
		return err
	}

	selected, _ := profile.Path("") // on error, selected is empty and the export hint is printed
	c.Profile, c.ProfileRef = p, ref
	zones, err := awaitSession(ctx, c, grant.Revision)
	if err != nil {
		return fmt.Errorf("signed in and wrote %s, but cannot use the profile: %w", path, err)
	}

	result := adminLoginResult{Profile: path, Session: grant.Session, Subject: grant.Subject, Email: grant.Email,
		Role: grant.Role, Zones: zones, ExpiresAt: grant.ExpiresAt}
	return c.Print(result, func(t *cli.Table) {
		t.Line("signed in to %s as %s: role %s, valid until %s, profile %s", p.TrustDomain, p.Name, grant.Role,
			phrase.Time(grant.ExpiresAt), path)
		if len(zones) > 0 {
			t.Line("You can edit the routes of the %s %s.", phrase.Noun(len(zones), "zone"), strings.Join(zones, ", "))
		}
		if path != selected {
			t.Line("To use it: export IAPMESH_PROFILE=%s", shell.Quote(ref))
		}
	})
}

// request generates the profile's key and builds the login request for the selected sign-in method.
func (l adminLogin) request(ctx context.Context, c *cli.Context, p *profile.Profile) (userclient.AdminLogin, error) {
	csr, err := profile.NewKey(p)
	if err != nil {
		return userclient.AdminLogin{}, err
	}

	request := userclient.AdminLogin{Console: l.console, CSR: csr, Service: l.service}
	switch {
	case l.service != "":
		token, err := c.ReadInput(l.tokenFile, keyring.MaxJoinToken)
		if err != nil {
			return request, err
		}
		request.Token = strings.TrimSpace(string(token))
		if strings.Count(request.Token, ".") != 2 || strings.ContainsAny(request.Token, "\" \n") {
			return request, cli.Hint(fault.New(fault.Invalid, "--token-file does not contain just an OIDC token"),
				"A GitHub Actions job needs the permission \"id-token: write\". A GitLab job needs id_tokens.")
		}
	case l.noBrowser:
		request.Ask = askForCode(ctx, c)
	default:
		request.Show = showInBrowser(c)
	}
	return request, nil
}

// command returns the command line that repeats this login from any directory.
func (l adminLogin) command(ref string) string {
	if path, _ := profile.Path(ref); path == ref {
		if absolute, err := filepath.Abs(path); err == nil {
			ref = absolute
		}
	}

	text := "iapmesh admin login " + shell.Quote(l.console)
	if ref != profile.DefaultName {
		text += " --profile-out " + shell.Quote(ref)
	}
	switch {
	case l.service != "":
		text += " --service " + shell.Quote(l.service) + " --token-file -"
	case l.noBrowser:
		text += " --no-browser"
	}
	return text
}

// checkReplaceable returns an error if ref names an existing profile that is not short-lived. A stored
// profile may be the only emergency access to its mesh.
func checkReplaceable(ref string) error {
	const hint = "Choose another name, for example: --profile-out work"

	existing, err := profile.Load(ref)
	switch {
	case fault.Is(err, fault.NotFound):
		return nil
	case err != nil:
		return cli.Hint(err, hint)
	case existing.Session == nil:
		return cli.Hint(fault.New(fault.Conflict, "%q is a stored profile, which a login never replaces", ref), hint)
	}
	return nil
}

// awaitSession checks that this machine can reach the mesh port, and gives the session a moment to reach the
// aggregators and the other control nodes. It returns the session's zones.
func awaitSession(ctx context.Context, c *cli.Context, startRevision string) ([]string, error) {
	at, err := revision.Parse(startRevision)
	if err != nil {
		return nil, err
	}
	_, zones, err := ownAdmin(ctx, c, c.Profile)
	if err != nil {
		return nil, err
	}

	rollout := &iapmeshv1.Rollout{Revision: &iapmeshv1.Revision{Epoch: at.Epoch, Term: at.Term, Index: at.Index}}
	_ = c.WatchRollout(ctx, rollout, true) // a slow node does not make the login fail
	return zones, nil
}

func newAdminLogoutCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "logout", Short: "End your administrator session and delete its profile",
		Long: `End the session of a profile from "iapmesh admin login", and delete the profile. Copies of the profile
stop working too. You stay signed in to the console, your applications and your identity provider.

If the leader cannot be reached, the command fails and keeps the profile, so that you can try again.`,
		Example: "  iapmesh admin logout\n  iapmesh admin logout --profile work",
		RunE:    func(cmd *cobra.Command, _ []string) error { return adminLogout(cmd.Context(), c) },
	}
}

func adminLogout(ctx context.Context, c *cli.Context) error {
	path, _ := profile.Path(c.ProfileRef) // LoadProfile returns the same error
	p, err := c.LoadProfile()
	if fault.Is(err, fault.NotFound) {
		return fault.New(fault.NotFound, "you are not signed in: there is no profile %s", path)
	}
	if err != nil {
		return err
	}
	if p.Session == nil {
		return cli.Hint(fault.New(fault.Invalid, "%s is a stored profile and has no session", path),
			"Select your login with --profile. To end a stored profile, use: iapmesh revoke admin NAME")
	}

	_, err = cli.Unary(ctx, c, iapmeshv1.RevocationServiceClient.Revoke, &iapmeshv1.RevokeRequest{
		Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, Value: p.Session.ID, Reason: "signed out of the CLI"})
	alreadyEnded := profile.SessionEnded(err) && fault.CodeOf(err) != diag.ErrorServerNotTrusted
	if err != nil && !alreadyEnded {
		return cli.Hint(err, "You were not signed out, and the session can stay valid for up to an hour. Try "+
			"again, or at least delete %s.", path)
	}

	if err := os.Remove(path); err != nil {
		return fault.New(fault.Invalid, "the session has ended, but its profile was not deleted: %w", err)
	}

	result := struct {
		Profile string `json:"profile"`
		Session string `json:"session"`
	}{path, p.Session.ID}
	return c.Print(result, func(t *cli.Table) { t.Line("signed out %s and deleted %s", p.Name, path) })
}
