package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// addArgChecks makes cmd and all its subcommands check their required arguments and flags, and marks the
// required flags in the help.
func addArgChecks(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		addArgChecks(sub)
	}
	if IsGroup(cmd) {
		return
	}
	cmd.Args = checkArgs
	_, flags := Needs(cmd)
	for _, f := range flags {
		f.Usage += " (required)"
	}
}

// Needs parses a command's Use line and returns its positional arguments and required flags. Arguments in
// brackets are optional. Parsing stops at a brace, and the command must check the rest itself.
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
		i++ // skip the flag's value
	}
	return arguments, flags
}

// checkArgs rejects a command line that lacks a required argument or flag, or has extra arguments.
func checkArgs(cmd *cobra.Command, args []string) error {
	arguments, flags := Needs(cmd)
	// The arguments after -- are a program to run.
	if dash := cmd.ArgsLenAtDash(); dash >= 0 && strings.Contains(cmd.Use, "[--") {
		args = args[:min(len(args), max(dash, len(arguments)))]
	} else if strings.HasSuffix(cmd.Use, "...") {
		args = args[:min(len(args), len(arguments))]
	}
	dryRun, _ := cmd.Flags().GetBool("dry-run") // a dry run records nothing, so it needs no --reason
	deleted, _ := cmd.Flags().GetStringSlice("delete")
	optional := map[string]bool{"reason": dryRun, "filename": len(deleted) > 0}
	missing := slices.IndexFunc(flags, func(f *pflag.Flag) bool {
		return (f.Value.String() == "" || f.Value.String() == "[]") && !optional[f.Name]
	})
	required := slices.DeleteFunc(slices.Clone(arguments), func(name string) bool { return strings.ContainsAny(name, "[]") })

	switch {
	case len(args) < len(required):
		return Usagef("%s is missing", strings.TrimSuffix(required[len(args)], "..."))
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
