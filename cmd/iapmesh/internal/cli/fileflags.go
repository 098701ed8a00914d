package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/secretpath"
)

// RefuseFileContents rejects a command line that gives a file's contents to a flag that takes a FILE, or a
// private key as an argument. It must run before the arguments are parsed, because parse errors quote them.
func RefuseFileContents(root *cobra.Command, args []string) (*cobra.Command, error) {
	const hint = "Save the value to a file (mode 0600) and pass the file's path. If it is a secret, remove it " +
		"from your shell history."

	cmd, _, _ := root.Find(args) // even on error, Find returns the deepest matching command

	if end := slices.Index(args, "--"); end >= 0 { // the rest is another program's command line
		args = args[:end]
	}

	for i, arg := range args {
		name, value, hasValue := strings.Cut(arg, "=")
		flag := flagNamed(cmd, name)
		if flag == nil {
			continue
		}
		if !hasValue && i+1 < len(args) {
			value = args[i+1]
		}

		if err := checkFileFlag(flag, value); err != nil {
			return cmd, Usage(Hint(fmt.Errorf("%s: %w", name, err), hint))
		}
	}

	// Other arguments can be random IDs, so only a private key is unmistakable there.
	for _, i := range positionalArguments(cmd, args) {
		if strings.Contains(args[i], "PRIVATE KEY-----") {
			return cmd, Usage(Hint(errors.New("an argument contains a private key, so it is not shown"), hint))
		}
	}
	return cmd, nil
}

// flagNamed returns the flag for an argument such as --filename or -f, or nil if there is none.
func flagNamed(cmd *cobra.Command, arg string) *pflag.Flag {
	if name, ok := strings.CutPrefix(arg, "--"); ok {
		return cmd.Flag(name)
	}
	if len(arg) == 2 && arg[0] == '-' {
		return cmd.Flags().ShorthandLookup(arg[1:])
	}
	return nil
}

// checkFileFlag recognizes the flags that take a path by the placeholder in their help text.
func checkFileFlag(flag *pflag.Flag, value string) error {
	switch placeholder, _ := pflag.UnquoteUsage(flag); {
	case flag.Name == "profile" || flag.Name == "profile-out":
		return profile.CheckRef(value)
	case placeholder == "FILE" && strings.HasSuffix(flag.Name, "out"):
		return secretpath.CheckName(value, value)
	case placeholder == "FILE":
		return secretpath.Check(value)
	}
	return nil
}
