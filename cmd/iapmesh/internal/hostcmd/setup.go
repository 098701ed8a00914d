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

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup/oauth2proxy"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
)

// setupFlags are the plan, and the flags from which the rest of it is read.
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
		Use: "setup", Short: "Set up a first node for one application, or a node that joins, by a few questions",
		Long: `Set up a mesh of one node that protects one application. The command asks for what no flag says, and checks
each answer at once. Without a terminal, the flags must say everything.

It writes node.yaml and mesh.yaml, creates the mesh, stores the client secret, and applies mesh.yaml. The node
has the roles control, proxy and aggregator. Afterwards, start it.

With --join, it sets up a node of a mesh that exists; "iapmesh issue key" prints this command. It asks for the
provisioning key, and for what the key does not say. It checks that this machine and the mesh reach each
other, and writes node.yaml. This takes no use of the key: the node joins when you start it.

It overwrites nothing. If it fails or is interrupted, run it again.

With --open, it lets other machines connect to the first node: it changes the addresses in node.yaml, and
nothing else. Afterwards, restart the node.`,
		Example: `  iapmesh setup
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
	text(&p.Provider, "provider", "`NAME` of the identity provider: "+strings.Join(resource.PresetNames(), ", ")+
		", or oidc for any other (default oidc)")
	text(&p.Issuer, "issuer", "issuer `URL` of the provider; not for google and github")
	text(&f.caFile, "provider-ca", "PEM `FILE` with the CA of the provider (default: the system's)")
	text(&p.Host, "host", "host `NAME` at which users open the application")
	text(&p.SignInHost, "sign-in-host", "host `NAME` at which users sign in (default: auth, in the domain of --host)")
	text(&p.ClientID, "client-id", "`ID` of the client at the provider")
	text(&f.secretFile, "client-secret-file", "`FILE` with the client secret; - for standard input")
	text(&p.Upstream, "upstream", "`URL` at which the node reaches the application")
	flags.StringArrayVar(&f.allow, "allow", nil,
		"`WHO` may open it: a domain, an e-mail address, group:NAME, or everyone who can sign in; may be repeated")
	text(&p.CertFile, "tls-cert", "PEM `FILE` with a certificate for both host names, and its chain; it is copied")
	text(&p.KeyFile, "tls-key", "PEM `FILE` with its key; it is copied")
	flags.BoolVar(&f.acme, "acme", false, "obtain certificates by ACME instead, and agree to the CA's terms")
	text(&p.ACMEEmail, "acme-email", "`ADDRESS` to which the CA writes")
	text(&p.ACMEDirectory, "acme-directory", "`URL` of the CA's directory (default: Let's Encrypt)")
	text(&f.oauth2File, "from-oauth2-proxy", "take the answers from this configuration `FILE` of oauth2-proxy")
	flags.BoolVar(&f.dryRun, "dry-run", false, "check the answers and print the files, but write nothing")
	flags.BoolVar(&f.ignoreChecks, "ignore-checks", false,
		"only warn if the provider or the CA refuses, if the certificate is expired or for other names, or if a "+
			"port is closed")
	flags.StringVar(&p.Name, "name", "ctl-1", "`NAME` of the node; with --join, that of the machine")
	flags.StringVar(&p.Region, "region", "main", "`REGION` of the node; with --join, that of the key")
	text(&p.TrustDomain, "trust-domain", "`DOMAIN` of the mesh's SPIFFE IDs (default: mesh, in the domain of --host)")
	text(&p.ListenProxy, "listen-proxy", "`HOST:PORT` for users (default "+setup.DefaultListenProxy+")")
	flags.StringVar(&p.ListenMesh, "listen-mesh", "127.0.0.1:7443",
		"`HOST:PORT` for administrators and other nodes; with --join and --open, "+setup.DefaultListenMesh)
	flags.StringVar(&p.ListenOps, "listen-ops", "127.0.0.1:9464", "`HOST:PORT` for health and metrics")
	flags.StringVar(&p.ConfigDir, "config-dir", setup.DefaultConfigDir, "`DIR` for node.yaml and mesh.yaml")
	flags.StringVar(&p.DataDir, "data-dir", setup.DefaultDataDir, "`DIR` of the node's keys and state")
	text(&p.Profile, "profile-out", "`FILE|NAME` of the administrator's new profile (default: --profile, then \"default\")")
	f.join.register(flags)
	return cmd
}

func runInterview(ctx context.Context, c *cli.Context, f *setupFlags) *setup.Interview {
	return &setup.Interview{Ask: c.Prompter(ctx), IgnoreChecks: f.ignoreChecks,
		Say: func(line string) { fmt.Fprintln(c.Stderr, line) }}
}

// setupResult is what setup prints with -o json.
type setupResult struct {
	Mesh       string             `json:"mesh,omitempty"`
	Node       string             `json:"node,omitempty"`
	NodeFile   string             `json:"node_file,omitempty"`
	MeshFile   string             `json:"mesh_file,omitempty"`
	Profile    string             `json:"profile,omitempty"`
	Start      string             `json:"start,omitempty"`
	NodeYAML   string             `json:"node_yaml,omitempty"` // of a dry run
	MeshYAML   string             `json:"mesh_yaml,omitempty"`
	URL        string             `json:"url"`
	Warnings   []string           `json:"warnings,omitempty"`
	NotCarried []oauth2proxy.Note `json:"not_carried_over,omitempty"`
}

func runSetup(ctx context.Context, c *cli.Context, f *setupFlags) error {
	p := &f.plan
	err := readSetupFlags(c, f)
	if err == nil && !f.dryRun {
		err = setup.Prepare(ctx, p)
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
	out.Warnings, err = runInterview(ctx, c, f).Complete(ctx, p)
	if errors.As(err, new(*setup.MissingError)) {
		return cli.Usage(err)
	} else if err != nil {
		return err
	}
	out.URL = p.URL()
	if f.dryRun {
		out.NodeYAML = p.NodeYAML()
		out.MeshYAML, _ = p.MeshYAML() // Complete has compiled it
		if c.Output != "table" {
			return c.Print(out, nil)
		}
		_, err := fmt.Fprintf(c.Stdout, "# %s\n%s\n# %s\n%s", p.NodeFile(), out.NodeYAML, p.MeshFile(), out.MeshYAML)
		return err
	}
	waiting := c.Await("the new mesh")
	made, err := setup.Create(ctx, p, errorLogger(c, node.Config{}))
	waiting.Stop()
	if err != nil {
		return err
	}
	out.Mesh, out.Node, out.Start = made.Mesh, made.Node, startCommand(p, made.Owner)
	out.NodeFile, out.MeshFile, out.Profile = p.NodeFile(), p.MeshFile(), p.Profile
	return c.Print(out, func(t *cli.Table) { setupLines(t, p, made, &out) })
}

// readNodeFlags reads those that every node has.
func (f *setupFlags) readNodeFlags() (err error) {
	p := &f.plan
	if f.acme || p.ACMEEmail+p.ACMEDirectory != "" {
		if p.CertFile+p.KeyFile != "" {
			return cli.Usagef("give either --tls-cert and --tls-key, or the flags for ACME")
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
	if errors.Is(err, os.ErrNotExist) { // the error would repeat a secret that was given in place of its file
		return cli.Usagef("--client-secret-file: there is no such file")
	}
	if p.ClientSecret = strings.TrimSpace(string(secret)); err == nil && p.ClientSecret == "" {
		return cli.Usagef("--client-secret-file %s: is empty", f.secretFile)
	}
	return err
}

// fromOAuth2Proxy fills the plan from a file, and names what it leaves out.
func fromOAuth2Proxy(c *cli.Context, file string, p *setup.Plan) ([]oauth2proxy.Note, error) {
	data, err := c.ReadInput(file, oauth2proxy.MaxFile)
	if err != nil {
		return nil, err
	}
	notes, err := oauth2proxy.Convert(data, os.Environ(), p)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s: %w", file, err)
	}
	c.Note("Only %s was read. If oauth2-proxy also has flags or variables, write them into a copy of it.", file)
	if len(notes) > 0 {
		c.Note("Not carried over, or not unchanged:")
	}
	var restrictions []string
	for _, n := range notes {
		if c.Note("  %s: %s", n.Option, n.Why); n.Restricts {
			restrictions = append(restrictions, n.Option)
		}
	}
	switch {
	case p.Allow != "":
		c.Note("--allow replaces the file's rule of who may open the application.")
	case len(restrictions) > 0:
		c.Note("Because of %s, the file's rule could let more users in than before. So you must say who may open the "+
			"application.",
			strings.Join(restrictions, ", "))
	}
	return notes, nil
}

const startService = "systemctl enable --now iapmesh"

// startCommand is that of the packaged service, if it is there and would use these files.
func startCommand(p *setup.Plan, owner string) string {
	for _, dir := range []string{"/etc", "/usr/lib"} {
		if _, err := os.Stat(dir + "/systemd/system/iapmesh.service"); err == nil && owner != "" &&
			p.ConfigDir == setup.DefaultConfigDir && p.DataDir == setup.DefaultDataDir {
			return startService
		}
	}
	if owner != "" { // as root, it would write files that their owner cannot read
		return "runuser -u " + owner + " -- iapmesh run --config " + cli.ShellWord(p.NodeFile())
	}
	return "iapmesh run --config " + cli.ShellWord(p.NodeFile())
}

func setupLines(t *cli.Table, p *setup.Plan, made *setup.Created, out *setupResult) {
	t.Line("")
	t.Line("Mesh %s is created.", out.Mesh)
	t.Row("  "+out.NodeFile, "this node")
	t.Row("  "+out.MeshFile, "the provider, the application and who may open it; already applied")
	if cert, _ := p.Certificate(); p.CertFile != setup.ACME {
		t.Row("  "+cert, "the certificate, beside its key. Nothing renews them: copy both here after each renewal")
	}
	t.Row("  "+out.Profile, fmt.Sprintf("your key as administrator: keep it safe, and within %d days run "+
		"iapmesh renew admin", keyring.AdminLife/(24*time.Hour)))
	if made.Example != "" {
		t.Row("  "+made.Example, "the package's sample")
	}
	notePlainHTTP(t, p)
	setupWarnings(t, "Users may not get in", out.Warnings)
	t.Line("")
	t.Line("Start the node:  %s", out.Start)
	if p.CertFile == setup.ACME {
		t.Line("                 It then obtains the certificates, which can take a minute.")
	}
	t.Line("Then open:       %s", out.URL)
	flag := ""
	if usual, _ := profile.Path(""); usual != p.Profile {
		flag = " --profile " + p.Profile
	}
	t.Line("If it fails:     iapmesh doctor%s", flag)
	t.Line("To add nodes:    iapmesh setup --open HOST%s", configDirFlag(p))
}

func notePlainHTTP(t *cli.Table, p *setup.Plan) {
	if note := p.PlainHTTP(); note != "" {
		t.Line("")
		t.Line("%s", note)
	}
}

func setupWarnings(t *cli.Table, danger string, warnings []string) {
	if len(warnings) > 0 {
		t.Line("")
		t.Styled(cli.Yellow, "%s until you have seen to this:", danger)
	}
	for _, w := range warnings {
		t.Line("  - %s", w)
	}
}
