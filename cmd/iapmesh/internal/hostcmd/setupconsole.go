package hostcmd

import (
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func registerConsoleFlags(flags *pflag.FlagSet, c *setup.Console) {
	flags.BoolVar(&c.Enabled, "console", false, "also set up the web console; implied by its other flags")
	flags.StringVar(&c.Host, "console-host", "", "console's host `NAME` (default: console, in the same domain "+
		"as --host)")
	flags.StringVar(&c.Admin, "console-admin", "", "`WHO` gets the owner role in the console: verified email "+
		"addresses or group:NAME, separated by commas")
	flags.StringVar(&c.CertFile, "console-cert", "", "PEM `FILE` with the console's own certificate chain; "+
		"setup copies it (default for a new mesh: "+setup.SelfSigned+")")
	flags.StringVar(&c.KeyFile, "console-key", "", "PEM `FILE` with the private key for --console-cert; setup "+
		"copies it")
	flags.StringVar(&c.Listen, "listen-console", "", "`HOST:PORT` to listen on for the console (default: port "+
		"8443 on the --listen-proxy address, or 9443 if the proxy uses 8443)")
}

// hintAtConsoleGuide adds a link to the console guide to err, for users who rerun setup to add the console to
// an existing node.
func hintAtConsoleGuide(err error, c *setup.Console) error {
	if !c.Enabled || !fault.Is(err, fault.Conflict) {
		return err
	}
	return cli.Hint(err, "To enable the console on an existing node, see %s", setup.ConsoleGuide)
}

func consoleFileRow(t *cli.Table, p *setup.Plan) {
	if cert, _ := p.ConsoleCertificate(); p.Console.Enabled {
		t.Row("  "+cert, "the console's certificate, next to its key. Copy them only to control nodes")
	}
}

func consoleLines(t *cli.Table, c *setup.Console) {
	if !c.Enabled {
		t.Line("Console:         not enabled; see %s", setup.ConsoleGuide)
		return
	}

	t.Line("Console:         %s", c.URL())
	t.Line("                 Allow only your administrators' network to reach this port.")
	if c.Fingerprint != "" {
		t.Line("                 Accept its self-signed certificate only if the SHA-256 fingerprint is")
		t.Line("                 %s", c.Fingerprint)
	}
}
