package hostcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup/oauth2proxy"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
)

// setupFlags holds the setup plan, and the flags from which the rest of the plan is derived.
type setupFlags struct {
	plan                           setup.Plan
	allow                          []string
	secretFile, caFile, oauth2File string
	acme, ignoreChecks, dryRun     bool
	join                           joinFlags
}

// NewSetupCommand returns the command "iapmesh setup".
func NewSetupCommand(c *cli.Context) *cobra.Command {
	var f setupFlags
	cmd := &cobra.Command{
		Use: "setup", Short: "Set up a new mesh or join an existing one, interactively",
		Long: `Set up a single-node mesh that protects one application with SSO. The command prompts for any
settings not passed as flags and validates each answer. Without a terminal, pass them all as flags.

It writes node.yaml and mesh.yaml, creates the mesh, stores the client secret, and applies mesh.yaml.
The node has the control, proxy and aggregator roles. Start it when setup finishes. Existing files are
never overwritten, so it is safe to rerun the command after a failure or interruption.

A certificate that you give at the prompt is stored in the mesh, which distributes it to every proxy.
With --tls-cert, it is copied to files on this node instead.

Use --console to also set up the web console and its first administrator. With --join, it makes a new
control node serve the mesh's console too.

Use --open to let other machines connect to the first node. This changes only the addresses in
node.yaml. Restart the node afterward.

Use --join to add a node to an existing mesh; "iapmesh issue key" prints the full command. It prompts
for the provisioning key and any remaining settings, checks connectivity in both directions, and
writes node.yaml. The key is not consumed until you start the node.`,
		Example: `  iapmesh setup
  iapmesh setup --console
  iapmesh setup --issuer https://sso.example.com --client-id iapmesh --client-secret-file client.txt \
    --host app.example.com --upstream http://10.0.0.5:8080 --allow example.com --acme
  iapmesh setup --from-oauth2-proxy /etc/oauth2-proxy.cfg --dry-run
  iapmesh setup --open ctl-1.example.com
  iapmesh setup --join ctl-1.example.com:7443
  iapmesh setup --join ctl-1.example.com:7443 --key-file us-east.key --name px-1 --address px-1.example.com`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch mode, err := setupMode(cmd.Flags()); {
			case err != nil:
				return err
			case mode == "join":
				return setupJoin(c, cmd, &f)
			case mode == "open":
				return setupOpen(c, cmd, &f)
			}
			return runSetup(cmd.Context(), c, &f)
		},
	}

	p, flags := &f.plan, cmd.Flags()
	flags.SortFlags = false
	text := func(to *string, name, usage string) { flags.StringVar(to, name, "", usage) }
	text(&p.Provider, "provider", "identity provider `NAME`: "+strings.Join(resource.PresetNames(), ", ")+
		", or oidc for any other (default oidc)")
	text(&p.Issuer, "issuer", "identity provider's issuer `URL`; not used for google or github")
	text(&f.caFile, "provider-ca", "PEM `FILE` with the identity provider's CA (default: system CAs)")
	text(&p.Host, "host", "application's public host `NAME`")
	text(&p.SignInHost, "sign-in-host", "sign-in host `NAME` (default: auth, in the same domain as --host)")
	text(&p.ClientID, "client-id", "OAuth client `ID`")
	text(&f.secretFile, "client-secret-file", "read the OAuth client secret from `FILE`; - for standard input")
	text(&p.Upstream, "upstream", "application's upstream `URL`, as seen from the node")
	flags.StringArrayVar(&f.allow, "allow", nil,
		"`WHO` can access the application: a domain, an email address, group:NAME, or everyone (anyone who can "+
			"sign in); may be repeated")
	text(&p.CertFile, "tls-cert", "PEM `FILE` with a certificate chain for both host names; setup copies it")
	text(&p.KeyFile, "tls-key", "PEM `FILE` with the private key for --tls-cert; setup copies it")
	flags.BoolVar(&f.acme, "acme", false, "obtain certificates automatically with ACME, and agree to "+
		"the CA's terms")
	text(&p.ACMEEmail, "acme-email", "contact email `ADDRESS` for the ACME account")
	text(&p.ACMEDirectory, "acme-directory", "ACME directory `URL` (default: Let's Encrypt)")
	text(&f.oauth2File, "from-oauth2-proxy", "import settings from this oauth2-proxy configuration `FILE`")
	flags.BoolVar(&f.dryRun, "dry-run", false, "validate the settings and print the files without writing them")
	flags.BoolVar(&f.ignoreChecks, "ignore-checks", false,
		"warn instead of failing on identity provider or CA errors, an expired or mismatched certificate, or "+
			"a closed port")
	flags.StringVar(&p.Name, "name", "ctl-1", "node `NAME`; with --join, defaults to the machine's host name")
	flags.StringVar(&p.Region, "region", "main", "node's `REGION`; with --join, defaults to the key's region")
	text(&p.TrustDomain, "trust-domain", "SPIFFE trust `DOMAIN` (default: mesh, in the same domain as --host)")
	text(&p.ListenProxy, "listen-proxy", "`HOST:PORT` to listen on for user traffic (default "+
		setup.DefaultListenProxy+")")
	flags.StringVar(&p.ListenMesh, "listen-mesh", "127.0.0.1:7443",
		"`HOST:PORT` to listen on for administrators and other nodes; with --join or --open, defaults to "+
			setup.DefaultListenMesh)
	flags.StringVar(&p.ListenOps, "listen-ops", "127.0.0.1:9464", "`HOST:PORT` to listen on for health "+
		"checks and metrics")
	flags.StringVar(&p.ConfigDir, "config-dir", setup.DefaultConfigDir, "`DIR` for node.yaml and mesh.yaml")
	flags.StringVar(&p.DataDir, "data-dir", setup.DefaultDataDir, "`DIR` for the node's keys and state")
	text(&p.Profile, "profile-out", "`FILE|NAME` to save the administrator profile as (default: --profile, "+
		"then \"default\")")
	registerConsoleFlags(flags, &p.Console)
	f.join.register(flags)
	return cmd
}

func newInterview(ctx context.Context, c *cli.Context, f *setupFlags) *setup.Interview {
	return &setup.Interview{Ask: c.Prompter(ctx), IgnoreChecks: f.ignoreChecks,
		Say: func(line string) { fmt.Fprintln(c.Stderr, line) }}
}

// setupResult is the output of setup with -o json.
type setupResult struct {
	Mesh       string             `json:"mesh,omitempty"`
	Node       string             `json:"node,omitempty"`
	NodeFile   string             `json:"node_file,omitempty"`
	MeshFile   string             `json:"mesh_file,omitempty"`
	Profile    string             `json:"profile,omitempty"`
	Start      string             `json:"start,omitempty"`
	NodeYAML   string             `json:"node_yaml,omitempty"` // only for a dry run
	MeshYAML   string             `json:"mesh_yaml,omitempty"`
	URL        string             `json:"url"`
	Warnings   []string           `json:"warnings,omitempty"`
	NotCarried []oauth2proxy.Note `json:"not_carried_over,omitempty"`

	ConsoleURL         string `json:"console_url,omitempty"`
	ConsoleFingerprint string `json:"console_fingerprint,omitempty"` // only for a self-signed certificate
}

func runSetup(ctx context.Context, c *cli.Context, f *setupFlags) error {
	p := &f.plan
	err := readSetupFlags(c, f)
	if err == nil && !f.dryRun {
		err = hintAtConsoleGuide(setup.Prepare(ctx, p), &p.Console)
	}
	if err != nil {
		return err
	}

	var out setupResult
	if f.oauth2File != "" {
		if out.NotCarried, err = fromOAuth2Proxy(c, f.oauth2File, p); err != nil {
			return err
		}
	}

	p.ListenProxy = cmp.Or(p.ListenProxy, setup.DefaultListenProxy)
	out.Warnings, err = newInterview(ctx, c, f).Complete(ctx, p)
	if errors.As(err, new(*setup.MissingError)) {
		return cli.Usage(err)
	} else if err != nil {
		return err
	}

	out.URL, out.ConsoleURL = p.URL(), p.Console.URL()
	if f.dryRun {
		out.NodeYAML = p.NodeYAML()
		out.MeshYAML, _ = p.MeshYAML() // cannot fail: Complete has compiled it
		if c.Output != "table" {
			return c.Print(out, nil)
		}
		_, err := fmt.Fprintf(c.Stdout, "# %s\n%s\n# %s\n%s", p.NodeFile(), out.NodeYAML, p.MeshFile(), out.MeshYAML)
		return err
	}

	waiting := c.Await("the new mesh")
	created, err := setup.Create(ctx, p, errorLogger(c, node.Config{}))
	waiting.Stop()
	if err != nil {
		return err
	}

	out.Mesh, out.Node, out.Start = created.Mesh, created.Node, startCommand(p, created.Owner)
	out.NodeFile, out.MeshFile, out.Profile = p.NodeFile(), p.MeshFile(), p.Profile
	out.ConsoleFingerprint = p.Console.Fingerprint
	return c.Print(out, func(t *cli.Table) { setupLines(t, p, created, &out) })
}

// readNodeFlags validates and normalizes the flags that apply to every node.
func (f *setupFlags) readNodeFlags() (err error) {
	p := &f.plan
	p.Console.Enabled = p.Console != setup.Console{}
	if f.acme || p.ACMEEmail+p.ACMEDirectory != "" {
		if p.CertFile+p.KeyFile != "" {
			return cli.Usagef("use either --tls-cert and --tls-key or the ACME flags, not both")
		}
		if f.acme {
			p.CertFile = setup.ACME
		}
	}

	if p.ConfigDir == "" || p.DataDir == "" {
		return cli.Usagef("--config-dir and --data-dir must not be empty")
	}
	for _, path := range []*string{&p.ConfigDir, &p.DataDir} {
		if *path, err = filepath.Abs(*path); err != nil {
			return err
		}
	}
	return nil
}

func readSetupFlags(c *cli.Context, f *setupFlags) (err error) {
	p := &f.plan
	p.Allow = strings.Join(f.allow, ",")
	if err := f.readNodeFlags(); err != nil {
		return err
	}

	if p.Profile, err = profile.Path(cmp.Or(p.Profile, c.ProfileRef)); err != nil {
		return err
	}
	if p.Profile, err = filepath.Abs(p.Profile); err != nil {
		return err
	}

	if f.caFile != "" {
		if p.ProviderCA, err = setup.ReadCA(f.caFile); err != nil {
			return fmt.Errorf("--provider-ca: %w", err)
		}
	}

	if f.secretFile == "" {
		return nil
	}
	secret, err := c.ReadInput(f.secretFile, cli.MaxSecretBytes)
	if errors.Is(err, os.ErrNotExist) { // do not echo the name, which may be the secret itself
		return cli.Usagef("--client-secret-file: there is no such file")
	}
	if p.ClientSecret = strings.TrimSpace(string(secret)); err == nil && p.ClientSecret == "" {
		return cli.Usagef("--client-secret-file %s is empty", f.secretFile)
	}
	return err
}

// fromOAuth2Proxy fills in the plan from an oauth2-proxy configuration file, and reports the settings that it
// could not import.
func fromOAuth2Proxy(c *cli.Context, file string, p *setup.Plan) ([]oauth2proxy.Note, error) {
	data, err := c.ReadInput(file, oauth2proxy.MaxFile)
	if err != nil {
		return nil, err
	}
	notes, err := oauth2proxy.Convert(data, os.Environ(), p)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s: %w", file, err)
	}

	c.Note("Only %s was read. If oauth2-proxy also uses flags or environment variables, add them to a copy "+
		"of that file.", file)
	if len(notes) > 0 {
		c.Note("Settings that were dropped or changed:")
	}
	var restrictions []string
	for _, n := range notes {
		c.Note("  %s: %s", n.Option, n.Why)
		if n.Restricts {
			restrictions = append(restrictions, n.Option)
		}
	}

	switch {
	case p.Allow != "":
		c.Note("--allow replaces the file's access rule.")
	case len(restrictions) > 0:
		c.Note("Because of %s, the imported rule could admit more users than before, so you must specify who "+
			"can access the application.",
			strings.Join(restrictions, ", "))
	}
	return notes, nil
}

const startService = "systemctl enable --now iapmesh"

// startCommand returns the command that starts the node. It uses the packaged systemd service if that is
// installed and would use these files.
func startCommand(p *setup.Plan, owner string) string {
	for _, dir := range []string{"/etc", "/usr/lib"} {
		if _, err := os.Stat(dir + "/systemd/system/iapmesh.service"); err == nil && owner != "" &&
			p.ConfigDir == setup.DefaultConfigDir && p.DataDir == setup.DefaultDataDir {
			return startService
		}
	}
	return setup.AsOwner(p.DataDir) + "iapmesh run --config " + shell.Quote(p.NodeFile())
}

func setupLines(t *cli.Table, p *setup.Plan, created *setup.Created, out *setupResult) {
	t.Line("")
	t.Line("Mesh %s is created.", out.Mesh)
	t.Row("  "+out.NodeFile, "this node")
	t.Row("  "+out.MeshFile, "the identity provider, the application and its access rule; already applied")
	if cert, _ := p.Certificate(); p.CopiesCertificate() {
		t.Row("  "+cert, "the certificate, next to its key. Not renewed automatically: copy both here after "+
			"each renewal")
	}
	consoleFileRow(t, p)
	t.Row("  "+out.Profile, fmt.Sprintf("your administrator profile: keep it safe, and renew it within %d "+
		"days with iapmesh renew admin", keyring.AdminLife/(24*time.Hour)))
	if created.Example != "" {
		t.Row("  "+created.Example, "the package's sample")
	}

	if p.StoreCertificate {
		t.Line("")
		t.Line("The certificate is stored in the mesh. Not renewed automatically: after each renewal, run")
		t.Line("  %s%s", setup.RenewCommand, profileFlag(p))
	}

	notePlainHTTP(t, p)
	setupWarnings(t, "Users may be unable to connect", out.Warnings)

	t.Line("")
	t.Line("Start the node:  %s", out.Start)
	if p.CertFile == setup.ACME {
		t.Line("                 It then obtains the certificates, which can take a minute.")
	}
	t.Line("Then open:       %s", out.URL)
	consoleLines(t, &p.Console)

	t.Line("If it fails:     iapmesh doctor%s", profileFlag(p))
	t.Line("To add nodes:    iapmesh setup --open HOST%s", configDirFlag(p))
}

// profileFlag returns the flag that selects the new profile, or "" if it is the default profile.
func profileFlag(p *setup.Plan) string {
	if usual, _ := profile.Path(""); usual != p.Profile {
		return " --profile " + shell.Quote(p.Profile)
	}
	return ""
}

func notePlainHTTP(t *cli.Table, p *setup.Plan) {
	if note := p.PlainHTTP(); note != "" {
		t.Line("")
		t.Line("%s", note)
	}
}

func setupWarnings(t *cli.Table, risk string, warnings []string) {
	if len(warnings) > 0 {
		t.Line("")
		t.Styled(cli.Yellow, "%s until you fix the following:", risk)
	}
	for _, w := range warnings {
		t.Line("  - %s", w)
	}
}
