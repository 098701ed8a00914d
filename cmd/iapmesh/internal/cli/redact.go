package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/keyring"
)

// SafeOutput wraps the output streams of the process. Untrusted text cannot control the terminal through the
// returned writers, and provisioning keys are redacted on standard error.
func SafeOutput(stdout, stderr io.Writer) (safeStdout, safeStderr io.Writer) {
	return sanitizer{stdout}, redactor{sanitizer{stderr}}
}

// redactor wraps standard error, which carries errors, findings and logs. It redacts provisioning keys
// regardless of their source, such as a configuration file, an environment variable or a response.
type redactor struct{ w io.Writer }

// Write writes p with any keys redacted. Callers write whole lines, so a key is never split across calls.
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

// RefuseSecrets rejects a command line that contains all or part of a provisioning key. It must run before
// the arguments are parsed, printed or sent.
func RefuseSecrets(root *cobra.Command, args []string) (*cobra.Command, error) {
	id, found := keyring.FindSecret(strings.Join(args, "\n"))
	if !found {
		return nil, nil
	}

	cmd, _, _ := root.Find(args) // even on error, Find returns the deepest matching command
	idSuffix, revoke := "", "Revoke it; iapmesh get keys shows its ID."
	if id != "" {
		idSuffix, revoke = " "+id, "Revoke it: iapmesh revoke key "+id+" --cascade keep."
	}
	alternative := "On the command line, refer to keys by ID or name."
	if flag := keyFileFlag(cmd); flag != "" {
		alternative = fmt.Sprintf("To use the key itself, save it to a file (mode 0600) and pass "+
			"--%s FILE. %s", flag, alternative)
	}

	return cmd, usageError{Hint(
		fmt.Errorf(
			"the command line contains all or part of secret provisioning key%s: it is now in your shell history, "+
				"and other users of this machine may have seen it", idSuffix),
		"%s %s", revoke, alternative)}
}

// keyFileFlag returns the name of the flag with which cmd reads a key file, or "" if it has none.
func keyFileFlag(cmd *cobra.Command) string {
	for _, name := range []string{"join-key-file", "key-file"} {
		if cmd.Flags().Lookup(name) != nil {
			return name
		}
	}
	return ""
}
