package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node"
)

// newManualCommand prints the manual page: the help of every command. `make release` calls it.
func newManualCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "manual", Short: "Print the manual page", Hidden: true,
		Example: "  iapmesh manual > iapmesh.1",
		RunE: func(cmd *cobra.Command, _ []string) error {
			root := cmd.Root()
			page := fmt.Sprintf(".TH IAPMESH 1 \"\" %q\n.SH NAME\niapmesh \\- %s\n.SH DESCRIPTION\n%s.SH COMMANDS\n",
				"iapmesh "+node.Version(), roff(root.Short), preformatted(root.Long))
			_, err := fmt.Fprint(c.Stdout, page+manualOf(root))
			return err
		},
	}
}

// manualOf describes the commands below a command.
func manualOf(parent *cobra.Command) string {
	var b strings.Builder
	for _, cmd := range parent.Commands() {
		if cmd.IsAvailableCommand() && !cmd.HasSubCommands() {
			text := cmp.Or(cmd.Long, cmd.Short+".")
			b.WriteString(".SS " + roff(cmd.CommandPath()) + "\n" + preformatted(text+"\n\n"+cmd.UsageString()))
		}
		b.WriteString(manualOf(cmd))
	}
	return b.String()
}

func preformatted(text string) string { return ".nf\n" + roff(strings.TrimSpace(text)) + "\n.fi\n" }

// roff escapes text for man: a backslash, a minus that stays one when it is copied, and lines that would be
// requests.
func roff(text string) string {
	text = strings.NewReplacer(`\`, `\e`, "-", `\-`, "\n.", "\n\\&.", "\n'", "\n\\&'").Replace("\n" + text)
	return text[1:]
}
