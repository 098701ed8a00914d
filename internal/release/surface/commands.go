package surface

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Needs returns a command's arguments, with optional arguments in brackets, and its required flags.
type Needs func(*cobra.Command) (arguments []string, flags []*pflag.Flag)

// Commands returns the surface of all commands, including hidden ones, with their aliases, arguments and
// flags.
func Commands(root *cobra.Command, needs Needs) Surface {
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	root.InitDefaultVersionFlag()
	s := New()
	s.addCommand(root.Name(), root, needs)
	return s
}

func (s Surface) addCommand(path string, cmd *cobra.Command, needs Needs) {
	s.Offers[path] = ""
	cmd.InitDefaultHelpFlag() // this also merges in the parent commands' flags
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		s.Offers[path+" --"+f.Name] = f.Value.Type()
		if f.Shorthand != "" {
			s.Offers[path+" -"+f.Shorthand] = "--" + f.Name
		}
	})

	arguments, flags := needs(cmd)
	for i, argument := range arguments {
		name := fmt.Sprintf("%s, argument %d", path, i+1)
		s.Offers[name] = ""
		if !strings.HasPrefix(argument, "[") {
			s.Requires[name] = path
		}
	}
	for _, f := range flags {
		s.Requires[path+" --"+f.Name] = path
	}

	for _, sub := range cmd.Commands() {
		for _, name := range append([]string{sub.Name()}, sub.Aliases...) {
			s.addCommand(path+" "+name, sub, needs)
		}
	}
}

// OfferObjectType adds the names of an object type that "iapmesh get" lists. described indicates whether
// "iapmesh describe" shows more than the list's columns.
func (s Surface) OfferObjectType(names []string, described bool) {
	for _, name := range names {
		s.Offers["iapmesh get "+name] = ""
		if described {
			s.Offers["iapmesh describe "+name] = ""
		}
	}
}
