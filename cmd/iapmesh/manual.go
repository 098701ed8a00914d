package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node"
)

// newManualCommand returns the command that prints the help of every command, as a man page for `make
// release` or as Markdown for `make docs`.
func newManualCommand(c *cli.Context) *cobra.Command {
	var markdown bool
	cmd := &cobra.Command{
		Use: "manual", Short: "Print the manual page", Hidden: true,
		Example: "  iapmesh manual > iapmesh.1\n  iapmesh manual --markdown",
		RunE: func(cmd *cobra.Command, _ []string) error {
			render := manPage
			if markdown {
				render = markdownReference
			}
			_, err := fmt.Fprint(c.Stdout, render(cmd.Root()))
			return err
		},
	}
	cmd.Flags().BoolVar(&markdown, "markdown", false, "print the command reference as Markdown")
	return cmd
}

func manPage(root *cobra.Command) string {
	var b strings.Builder
	fmt.Fprintf(&b, ".TH IAPMESH 1 \"\" %q\n.SH NAME\niapmesh \\- %s\n.SH DESCRIPTION\n%s.SH COMMANDS\n",
		"iapmesh "+node.Version(), roff(root.Short), preformatted(root.Long))

	for _, section := range helpSections() {
		for _, cmd := range section.Resolve(root) {
			b.WriteString(".SS " + roff(cmd.CommandPath()) + "\n")
			b.WriteString(preformatted(description(cmd) + "\n\n" + cmd.UsageString()))
		}
	}
	return b.String()
}

// markdownReference returns the generated part of docs/cli.md.
func markdownReference(root *cobra.Command) string {
	const flagColumns = 80 // the widest code block that the site shows without scrolling

	var b strings.Builder
	block := func(title, text string) {
		if text != "" {
			fmt.Fprintf(&b, "%s\n\n```text\n%s\n```\n\n", title, strings.TrimRight(text, "\n"))
		}
	}

	// Help is plain text, so escape the characters that are special in Markdown.
	escape := strings.NewReplacer(`\`, `\\`, "<", "&lt;", "*", `\*`, "[", `\[`, "#", `\#`)

	block("## Global flags", root.PersistentFlags().FlagUsagesWrapped(flagColumns))
	for _, section := range helpSections() {
		fmt.Fprintf(&b, "## %s\n\n", section.Title)
		for _, cmd := range section.Resolve(root) {
			block("### "+cmd.CommandPath(), cmd.UseLine())
			for paragraph := range strings.SplitSeq(description(cmd), "\n\n") {
				if strings.Contains("\n"+paragraph, "\n  ") { // a preformatted list or command, aligned with spaces
					block("", paragraph)
				} else {
					b.WriteString(escape.Replace(paragraph) + "\n\n")
				}
			}
			block("Examples:", cmd.Example)
			block("Flags:", cmd.LocalFlags().FlagUsagesWrapped(flagColumns))
		}
	}
	return b.String()
}

func description(cmd *cobra.Command) string { return cmp.Or(cmd.Long, cmd.Short+".") }

func preformatted(text string) string { return ".nf\n" + roff(strings.TrimSpace(text)) + "\n.fi\n" }

// roff escapes text for a man page. It escapes backslashes, hyphens (so that they can be copied as ASCII),
// and lines that roff would interpret as requests.
func roff(text string) string {
	text = strings.NewReplacer(`\`, `\e`, "-", `\-`, "\n.", "\n\\&.", "\n'", "\n\\&'").Replace("\n" + text)
	return text[1:]
}
