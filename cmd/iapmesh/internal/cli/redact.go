package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/keyring"
)

// SafeOutput wraps the output of a process. Text from others cannot control the terminal through the returned
// writers, and provisioning keys are hidden on standard error.
func SafeOutput(stdout, stderr io.Writer) (safeStdout, safeStderr io.Writer) {
	return screen{stdout}, redactor{screen{stderr}}
}

// redactor is where all goes that a process says beside its output: errors, findings of a check, the log. No
// provisioning key stands in it, wherever it came from: a configuration, a variable, an answer.
type redactor struct{ w io.Writer }

// Write writes p whole, or with each key hidden: whoever writes, writes lines.
func (r redactor) Write(p []byte) (int, error) {
	text := string(p)
	if hidden := keyring.Redact(text); hidden != text {
		if _, err := io.WriteString(r.w, hidden); err != nil {
			return 0, err
		}
		return len(p), nil
	}
	return r.w.Write(p)
}

// RefuseSecrets refuses a command line that holds a provisioning key, or a piece of one, before anything of it is
// understood, said or sent.
func RefuseSecrets(root *cobra.Command, args []string) (*cobra.Command, error) {
	id, found := keyring.FindSecret(strings.Join(args, "\n"))
	if !found {
		return nil, nil
	}
	cmd, _, _ := root.Find(args) // whatever it cannot find, it says how far it came
	which, revoke := "", "Revoke it; iapmesh get keys shows its ID."
	if id != "" {
		which, revoke = " "+id, "Revoke it: iapmesh revoke key "+id+" --cascade keep."
	}
	instead := "On the command line, refer to keys by ID or name."
	if flag := keyFileFlag(cmd); flag != "" {
		instead = fmt.Sprintf("To use the key itself, save it to a file (mode 0600) and pass "+
			"--%s FILE. %s", flag, instead)
	}
	return cmd, usageError{Hint(
		fmt.Errorf(
			"the command line contains all or part of secret provisioning key%s: it is now in your shell history, "+
				"and other users of this machine may have seen it", which),
		"%s %s", revoke, instead)}
}

// keyFileFlag is the flag by which a command reads a key from a file; empty if it reads none.
func keyFileFlag(cmd *cobra.Command) string {
	for _, name := range []string{"join-key-file", "key-file"} {
		if cmd.Flags().Lookup(name) != nil {
			return name
		}
	}
	return ""
}
