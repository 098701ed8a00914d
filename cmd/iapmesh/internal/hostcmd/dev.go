package hostcmd

import (
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/dev/mesh"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// NewDevCommand returns the command "iapmesh dev".
func NewDevCommand(c *cli.Context) *cobra.Command {
	var config mesh.Config
	cmd := &cobra.Command{
		Use: "dev", Short: "Run a local three-region mesh for evaluation",
		Long: `Run a development mesh on this machine until you press Ctrl-C. It has one node in each of three regions, an
identity provider with test users, and two applications. The command prints how to sign in and what to try,
and writes dev.json for scripts. Without --data-dir, everything but the development CA is deleted on exit.

On a terminal, the command shows one screen of instructions, followed by any warnings and errors. The nodes'
logs go to nodes.log in the data directory, and more things to try go to tour.txt. With --log-level, or if
the output is redirected, the command prints all of this instead.

Ports are offsets from --base-port: API +0, gossip +503, proxy +1000, console +1010, devices +1020 and metrics
+2021, plus one for each further node. The identity provider and the applications use +3000 to +3029.

Browsers and curl resolve names such as echo.localhost to this machine. For other programs, add this line to
/etc/hosts:

  127.0.0.1 ` + strings.Join(mesh.Hosts(), " "),
		Example: `  iapmesh dev
  iapmesh dev --log-level info
  iapmesh dev --data-dir ~/mesh --base-port 27443`,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if config.Binary, err = os.Executable(); err != nil {
				return fault.New(fault.Internal, "find this program: %w", err)
			}
			if config.CADir == "" {
				if config.CADir, err = mesh.CADir(); err != nil {
					return err
				}
			}

			config.Out, config.Log = c.Stdout, c.Stderr
			config.Brief = config.LogLevel == "" && cli.IsInteractive(c.Stdout) && cli.IsInteractive(c.Stderr)
			paint := cli.Painter(cli.IsTerminal(c.Stdout))
			config.Paint = func(code, text string) string { return paint(cli.Style(code), text) }
			// Discard the default log. The identity provider's library logs every rejection there, including the
			// deliberately invalid code that apply sends.
			slog.SetDefault(slog.New(slog.DiscardHandler))
			m, err := mesh.New(config)
			if err != nil {
				return err
			}

			// Closing the terminal stops the mesh, as Ctrl-C does.
			ctx, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP)
			defer stop()
			return m.Run(ctx)
		},
	}

	f := cmd.Flags()
	f.StringVar(&config.DataDir, "data-dir", "",
		"store the mesh in `DIR` and reuse it on the next start (default: a temporary directory)")
	f.IntVar(&config.BasePort, "base-port", 0,
		"lowest `PORT` to listen on; the mesh uses ports up to PORT+3029 (default 17443)")
	f.StringVar(&config.LogLevel, "log-level", "",
		"print the nodes' logs from this `LEVEL` up: debug, info, warn or error (default info; warn on a terminal)")
	f.StringVar(&config.CADir, "ca-dir", "",
		"`DIR` of the development CA (default: iapmesh/dev-ca in the user's configuration)")
	return cmd
}
