package cli

import (
	"fmt"
	"slices"
	"strings"
	"unicode"

	"github.com/spf13/cobra"
)

const groupAnnotation = "iapmesh/group"

// Group returns a command that only holds other commands.
func Group(use, short string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use: use, Short: short,
		Annotations: map[string]string{groupAnnotation: "true"},
		Args:        cobra.ArbitraryArgs, // otherwise cobra reports the root's unknown commands itself
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cmd.Help()
			}
			return unknownCommand(cmd, args)
		},
	}
	cmd.SuggestionsMinimumDistance = 2
	cmd.AddCommand(commands...)
	return cmd
}

// IsGroup reports whether [Group] created the command. A command such as "delete" has subcommands, but is not
// a group, because it also takes arguments of its own.
func IsGroup(cmd *cobra.Command) bool { return cmd.Annotations[groupAnnotation] != "" }

// Mount adds commands to root. A command whose Use line starts with a verb and a noun, such as "issue key
// NAME", becomes a subcommand of the verb. If no earlier command has the verb as its name, Mount creates a group.
func Mount(root *cobra.Command, commands []*cobra.Command) {
	nouns := map[*cobra.Command][]string{} // only for the groups created here
	for _, cmd := range commands {
		verb, rest, _ := strings.Cut(cmd.Use, " ")
		if rest == "" || !unicode.IsLower(rune(rest[0])) {
			root.AddCommand(cmd)
			continue
		}

		cmd.Use = rest
		parent := Lookup(root, verb)
		switch {
		case parent == nil:
			parent = Group(verb, cmd.Short)
			root.AddCommand(parent)
			nouns[parent] = []string{cmd.Name()}
		case nouns[parent] != nil:
			nouns[parent] = append(nouns[parent], cmd.Name())
			parent.Short = strings.ToUpper(verb[:1]) + verb[1:] + " an object: " + strings.Join(nouns[parent], " or ")
		case takesType(parent): // types are accepted in the singular and in the plural
			other, isPlural := strings.CutSuffix(cmd.Name(), "s")
			if !isPlural {
				other += "s"
			}
			cmd.Aliases = []string{other}
		}
		parent.AddCommand(cmd)
	}
}

// Lookup returns the command with a path such as "revoke key", or nil.
func Lookup(root *cobra.Command, path string) *cobra.Command {
	cmd := root
	for name := range strings.FieldsSeq(path) {
		i := slices.IndexFunc(cmd.Commands(), func(sub *cobra.Command) bool { return sub.Name() == name })
		if i < 0 {
			return nil
		}
		cmd = cmd.Commands()[i]
	}
	return cmd
}

// Section is a titled list of commands in a help text.
type Section struct {
	Title    string
	Commands []string // paths, such as "revoke key"
}

// Resolve returns the section's commands, skipping any that are not in this build.
func (s Section) Resolve(root *cobra.Command) []*cobra.Command {
	var commands []*cobra.Command
	for _, path := range s.Commands {
		if cmd := Lookup(root, path); cmd != nil {
			commands = append(commands, cmd)
		}
	}
	return commands
}

// SetCommandLists makes a group's help list these sections instead of its direct subcommands.
func SetCommandLists(group *cobra.Command, sections []Section) {
	standard := group.UsageFunc()
	group.SetUsageFunc(func(cmd *cobra.Command) error {
		if cmd != group { // subcommands inherit this function
			return standard(cmd)
		}

		root := cmd.Root()
		for _, section := range sections {
			list := ""
			for _, sub := range section.Resolve(root) {
				list += fmt.Sprintf("  %-20s %s\n", strings.TrimPrefix(sub.CommandPath(), root.Name()+" "), sub.Short)
			}
			if list != "" {
				cmd.Printf("%s:\n%s\n", section.Title, list)
			}
		}

		cmd.Printf("Usage:\n  %s VERB [TYPE] [NAME] [flags]\n\n", root.Name())
		if cmd.HasExample() {
			cmd.Printf("Examples:\n%s\n\n", cmd.Example)
		}
		cmd.Printf("Flags:\n%s\nRun \"%s COMMAND --help\" for more information about a command.\n",
			cmd.Flags().FlagUsages(), root.Name())
		return nil
	})
}

func takesType(cmd *cobra.Command) bool { return strings.Contains(cmd.Use, "TYPE") }

// SplitTypeName rewrites the TYPE/NAME form of a command line: "get route/billing" becomes "get route
// billing". Only the first slash separates, because names such as okta/ana contain one too.
func SplitTypeName(root *cobra.Command, args []string) []string {
	verb, _, _ := root.Find(args) // running the command reports any error
	if verb.Parent() != root || !IsGroup(verb) && !takesType(verb) {
		return args
	}

	at := positionalArguments(verb, args)
	if len(at) < 2 {
		return args
	}
	kind, _, _ := strings.Cut(args[at[1]], "/")

	split := slices.Clone(args)
	for _, i := range at[1:] {
		name, ok := strings.CutPrefix(args[i], kind+"/")
		if !ok || kind == "" || name == "" || name[0] == '-' { // a name must not turn into a flag
			return args
		}
		split[i] = name
	}
	return slices.Insert(split, at[1], kind)
}

// positionalArguments returns the indexes of the arguments that are neither flags nor flag values. Like
// cobra, it assumes that a flag takes a value unless the command defines it as a switch.
func positionalArguments(cmd *cobra.Command, args []string) (at []int) {
	isSwitch := func(c *cobra.Command, name string) bool {
		f := c.Flags().Lookup(name)
		if len(name) == 1 {
			f = c.Flags().ShorthandLookup(name)
		}
		return f != nil && f.NoOptDefVal != ""
	}

	for i := 0; i < len(args); i++ {
		name := strings.TrimLeft(args[i], "-")
		switch {
		case name == args[i]:
			at = append(at, i)
		case name == "", strings.Contains(name, "="):
		case len(name) > 1 && !strings.HasPrefix(args[i], "--"): // such as -ojson
		case isSwitch(cmd, name):
		case !slices.ContainsFunc(cmd.Commands(), func(sub *cobra.Command) bool { return isSwitch(sub, name) }):
			i++
		}
	}
	return at
}
