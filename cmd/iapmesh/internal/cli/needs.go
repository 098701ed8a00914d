package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Group returns a command that only holds other commands.
func Group(use, short string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use: use, Short: short,
		Args: cobra.ArbitraryArgs, // else cobra answers for the root in words of its own
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cmd.Help()
			}
			return noCommand(cmd, args)
		},
	}
	cmd.SuggestionsMinimumDistance = 2
	cmd.AddCommand(commands...)
	return cmd
}

// noCommand refuses words that name no command of a group, and says which command may be meant.
func noCommand(parent *cobra.Command, words []string) error {
	typed := append(strings.Fields(parent.CommandPath())[1:], words...)
	if line := meantCommand(parent.Root(), typed); line != "" {
		return Usagef("no command %q: did you mean \"iapmesh %s\"?", words[0], line)
	}
	if near := parent.SuggestionsFor(words[0]); len(near) > 0 {
		return Usagef("no command %q: did you mean %q?", words[0], near[0])
	}
	return Usagef("no command %q", words[0])
}

// meantCommand finds the command that has the first two words in the other order, or that other programs
// name by the first word. It returns "" if this program has none.
func meantCommand(root *cobra.Command, words []string) string {
	line := map[string]string{
		"logout": "login --sign-out", "signout": "login --sign-out", "sign-out": "login --sign-out",
		"backup": "snapshot save", "restore": "snapshot restore",
	}[words[0]]
	if line == "" && len(words) > 1 {
		line = words[1] + " " + words[0]
	}
	path, _, _ := strings.Cut(line, " --")
	if cmd, _, err := root.Find(strings.Fields(path)); err != nil || cmd.CommandPath() != "iapmesh "+path {
		return ""
	}
	return line
}

// checkAllNeeds makes all commands check what they need, and their helps name it.
func checkAllNeeds(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		checkAllNeeds(sub)
	}
	if cmd.HasSubCommands() {
		return
	}
	cmd.Args = checkNeeds
	_, flags := Needs(cmd)
	for _, f := range flags {
		f.Usage += " (required)"
	}
}

// Needs reads from a command's Use line what it must be given: arguments, which are optional in brackets, and
// flags. What follows a brace is for the command to check.
func Needs(cmd *cobra.Command) (arguments []string, flags []*pflag.Flag) {
	words := strings.Fields(cmd.Use)
	for i := 1; i < len(words) && words[i][0] != '{' && words[i] != "[--"; i++ {
		name := strings.TrimLeft(words[i], "-")
		if name == words[i] {
			arguments = append(arguments, name)
			continue
		}
		f := cmd.Flags().Lookup(name)
		if len(name) == 1 {
			f = cmd.Flags().ShorthandLookup(name)
		}
		flags = append(flags, f)
		i++ // its value
	}
	return arguments, flags
}

// checkNeeds refuses a command line that lacks what the command needs, or has more.
func checkNeeds(cmd *cobra.Command, args []string) error {
	arguments, flags := Needs(cmd)
	if dash := cmd.ArgsLenAtDash(); dash >= 0 && strings.Contains(cmd.Use, "[--") { // the rest is a program
		args = args[:min(len(args), max(dash, len(arguments)))]
	} else if strings.HasSuffix(cmd.Use, "...") {
		args = args[:min(len(args), len(arguments))]
	}
	dryRun, _ := cmd.Flags().GetBool("dry-run") // it records nothing, so it needs no reason
	missing := slices.IndexFunc(flags, func(f *pflag.Flag) bool {
		return (f.Value.String() == "" || f.Value.String() == "[]") && (!dryRun || f.Name != "reason")
	})
	switch {
	case len(args) < len(arguments) && arguments[len(args)][0] != '[':
		return Usagef("%s is missing", strings.TrimSuffix(arguments[len(args)], "..."))
	case len(args) > len(arguments) && missing >= 0:
		extra := args[len(arguments)]
		return Usagef("unexpected argument %q: did you mean --%s %s?", extra, flags[missing].Name, extra)
	case len(args) > len(arguments):
		return Usagef("unexpected argument %q", args[len(arguments)])
	case missing >= 0:
		return Usagef("--%s is required", flags[missing].Name)
	}
	return nil
}
