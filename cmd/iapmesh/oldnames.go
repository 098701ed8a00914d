package main

import (
	"cmp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/hostcmd"
	"github.com/iapmesh/iapmesh/internal/release/compat"
)

// acceptOldNames prepares root for a command line that may use command and flag names from release 0.1, and
// returns the arguments to run. Old commands are never added to root, so they do not appear in help,
// completion or the manual.
func acceptOldNames(c *cli.Context, root *cobra.Command, args []string) ([]string, error) {
	old, args := compat.FindCommand(args)
	if old.Instead != "" {
		return nil, cli.Usage(cli.Hint(cli.Usagef("the command %q was removed", old.Old), "Instead: %s.", old.Instead))
	}
	if old.New != "" {
		c.Note("hint: iapmesh %s: %s", old.Old, compat.Renamed(`"iapmesh `+old.New+`"`, ""))
	}

	cmd, _, _ := root.Find(args) // any error is reported when the command runs
	if cli.IsGroup(cmd) {
		return args, nil
	}

	typed := cmp.Or(old.Old, strings.TrimPrefix(cmd.CommandPath(), "iapmesh "))
	var flags []*oldFlag
	for _, row := range compat.Flags() {
		if row.Command == typed || row.Command == "" && slices.Contains(args, row.Old) {
			flags = append(flags, addOldFlag(cmd.Flags(), row))
		}
	}
	if old.New == "" && len(flags) == 0 {
		return args, nil
	}

	check, run := cmd.Args, cmd.RunE
	var translated []string
	cmd.Args = func(cmd *cobra.Command, args []string) (err error) { // the flags are parsed by now
		if err := applyOldFlags(c, cmd.Flags(), flags, old.Default); err != nil {
			return err
		}
		if translated, err = oldArguments(cmd, old, args); err != nil {
			return err
		}
		return check(cmd, translated)
	}

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		switch old.Old {
		case compat.SealShow:
			return hostcmd.ShowSeal(c, cmd)
		case compat.ControlRemove:
			if err := admincmd.RequireControlNode(c, cmd, translated); err != nil {
				return err
			}
		}
		return run(cmd, translated)
	}
	return args, nil
}

// oldFlag is a flag from release 0.1, with the values given on the command line.
type oldFlag struct {
	compat.Flag
	values []string
}

func addOldFlag(flags *pflag.FlagSet, row compat.Flag) *oldFlag {
	old := &oldFlag{Flag: row}
	successor := flags.Lookup(strings.TrimLeft(row.New, "-"))
	name, value, onlyValue := strings.Cut(strings.TrimLeft(row.Old, "-"), "=")

	if onlyValue {
		if successor != nil {
			successor.Value = oldSwitch{successor.Value, value, old}
		}
		return old
	}

	shorthand := ""
	if len(name) == 1 {
		shorthand = name
	}

	flags.StringArrayVarP(&old.values, name, shorthand, nil, "")
	f := flags.Lookup(name)
	f.Hidden, f.NoOptDefVal = true, "true" // a removed flag is rejected with or without a value
	if successor != nil {
		f.NoOptDefVal = successor.NoOptDefVal
	}
	return old
}

// oldSwitch is a boolean flag that also accepts a legacy word as true.
type oldSwitch struct {
	pflag.Value
	word string
	old  *oldFlag
}

// Set implements pflag.Value.
func (s oldSwitch) Set(text string) error {
	if text == s.word {
		text = "true"
		s.old.values = []string{text}
	}
	return s.Value.Set(text)
}

// applyOldFlags copies the values of old flags to their replacements, and then applies the defaults of
// release 0.1.
func applyOldFlags(c *cli.Context, flags *pflag.FlagSet, all []*oldFlag, commandDefault string) error {
	defaults := []string{commandDefault}
	for _, old := range all {
		successor := strings.TrimLeft(old.New, "-")
		switch {
		case len(old.values) == 0:
			continue
		case old.New == "":
			return cli.Usage(cli.Hint(cli.Usagef("the flag %s was removed", old.Old), "Instead: %s.", old.Instead))
		case flags.Changed(successor) && !strings.Contains(old.Old, "="):
			return cli.Usagef("%s is the old name of %s: use only %s", old.Old, old.New, old.New)
		}

		c.Note("hint: %s: %s", old.Old, compat.Renamed(old.New, old.Note))
		for _, value := range old.values {
			if err := flags.Set(successor, value); err != nil {
				return cli.Usage(err)
			}
		}
		defaults = append(defaults, old.Default)
	}

	for _, d := range defaults {
		if name, value, ok := strings.Cut(d, "="); ok && !flags.Changed(name) {
			if err := flags.Set(name, value); err != nil {
				return err
			}
		}
	}
	return nil
}

// oldArguments converts the arguments of an old command to arguments for its replacement.
func oldArguments(cmd *cobra.Command, old compat.Command, args []string) ([]string, error) {
	switch old.Old {
	case compat.SnapshotInspect:
		if len(args) == 0 || cmd.Flags().Changed("snapshot") {
			return nil, cli.Usagef("pass the snapshot as --snapshot FILE to \"iapmesh check\"")
		}
		return args[1:], cmd.Flags().Set("snapshot", args[0])
	case compat.RevocationsLift: // args[0] is the type argument added for the new command
		// The new command infers the kind of revocation from the value, so check that the value matches the kind
		// that the user named.
		if len(args) != 3 || !(args[1] == "session" && !strings.ContainsAny(args[2], "/@") ||
			(args[1] == "user" || args[1] == "subject") && strings.Contains(args[2], "/")) {
			return nil, cli.Usagef("expected \"session ID\" or \"user PROVIDER/SUBJECT\"")
		}
		return []string{args[0], args[2]}, nil
	}
	return args, nil
}
