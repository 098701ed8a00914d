package hostcmd

import (
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/dev/mesh"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// NewDevCommand returns the command "iapmesh dev".
func NewDevCommand(c *cli.Context) *cobra.Command {
	var config mesh.Config
	cmd := &cobra.Command{
		Use: "dev", Short: "Run a mesh of three regions on this machine, to try things out",
		Long: `Run a mesh of three regions on this machine until Ctrl-C: a node for each region, a sign-in provider with
users, and two applications. The command prints how to sign in and what to try, and writes dev.json for
scripts. Without --data-dir, everything is deleted at the end, except the development CA.

Each node has one port of each kind, counted from --base-port: API +0, gossip +503, proxy +1000, console
+1010, devices +1020, metrics +2021. The provider and the applications use +3000 to +3029.

Browsers and curl know that names such as echo.localhost mean this machine. For other programs, add this line
to /etc/hosts:

  127.0.0.1 ` + strings.Join(mesh.Hosts(), " "),
		Example: `  iapmesh dev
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
			paint := cli.Painter(cli.IsTerminal(c.Stdout))
			config.Paint = func(code, text string) string { return paint(cli.Style(code), text) }
			// The provider's library logs each refusal there, also that of the invalid code which apply sends.
			slog.SetDefault(slog.New(slog.DiscardHandler))
			m, err := mesh.New(config)
			if err != nil {
				return err
			}
			// A terminal that is closed ends it as Ctrl-C does.
			ctx, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP)
			defer stop()
			return m.Run(ctx)
		},
	}
	f := cmd.Flags()
	f.StringVar(&config.DataDir, "data-dir", "",
		"keep the mesh in this `DIR`, and continue with it next time (default: a temporary one)")
	f.IntVar(&config.BasePort, "base-port", 0,
		"first `PORT` of the mesh, which uses some of those up to PORT+3029 (default 17443)")
	f.StringVar(&config.LogLevel, "log-level", "",
		"`LEVEL` of the nodes' logs: debug, info, warn or error (default info)")
	f.StringVar(&config.CADir, "ca-dir", "",
		"`DIR` of the development CA (default: iapmesh/dev-ca in the user's configuration)")
	f.StringSliceVar(&config.WithoutFeatures, "without-feature", nil,
		"create the mesh without this `FEATURE` (see \"feature enable\"), so that older nodes can join")
	return cmd
}
