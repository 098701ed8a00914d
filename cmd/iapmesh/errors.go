package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/node/membership"
)

// usageError is a command line that cannot be understood: exit status 2.
type usageError struct{ err error }

func (e usageError) Error() string { return e.err.Error() }
func (e usageError) Unwrap() error { return e.err }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// hintedError knows better than its kind what to do about it.
type hintedError struct {
	err  error
	hint string
}

func (e hintedError) Error() string { return e.err.Error() }
func (e hintedError) Unwrap() error { return e.err }

func hint(err error, format string, args ...any) error {
	if err == nil {
		return nil
	}
	return hintedError{err, lineText(format, args...)}
}

// missing says where to look for what was not found.
func missing(types string, err error) error {
	if fault.Is(err, fault.NotFound) {
		return hint(err, "To see what there is: iapmesh get %s", types)
	}
	return err
}

// errReported fails a command whose output has said why.
var errReported = errors.New("reported")

// errNotCommitted ends a command with exit status 4: what it revoked is refused in a region that reaches no
// leader, and the output has said so.
var errNotCommitted = errors.New("not committed")

// explain prints what was being done, why not, and what to do, and returns the exit status.
func (c *cli) explain(ctx context.Context, cmd *cobra.Command, err error) int {
	if err == nil {
		return 0
	}
	if errors.Is(err, errReported) {
		return 1
	}
	if errors.Is(err, errNotCommitted) {
		return 4
	}
	if status, ok := errors.AsType[exitStatus](err); ok {
		return int(status)
	}
	if ctx.Err() != nil {
		c.note("%s: interrupted", cmd.CommandPath())
		return 1
	}
	// An error may have several lines, also of others. None of them looks like the beginning of another error.
	text := strings.ReplaceAll(strings.TrimRight(err.Error(), "\n"), "\n", "\n  ")
	fmt.Fprintf(c.stderr, "%s %s: %s\n", painter(terminal(c.stderr))(red, "error:"), cmd.CommandPath(), text)
	if help := c.remedy(cmd, err); help != "" {
		fmt.Fprintln(c.stderr, help)
	}
	if errors.As(err, new(usageError)) {
		return 2
	}
	if removed, ok := errors.AsType[*membership.RemovedError](err); ok && removed.LogUploaded {
		return 3 // for a supervisor: deploy/systemd/iapmesh.service lets it rest
	}
	return 1
}

// remedy says what to do about an error.
func (c *cli) remedy(cmd *cobra.Command, err error) string {
	var h hintedError
	switch {
	case errors.As(err, &h):
		return h.hint
	case errors.As(err, new(usageError)):
		return fmt.Sprintf("Run \"%s --help\".", cmd.CommandPath())
	case c.client == nil:
		return "" // it never came to ask the mesh, and the error names what is wrong
	}
	if strings.Contains(err.Error(), profile.ServerNotTrusted) {
		return "Nothing was sent there. The server at this address is not a control node of your mesh, or it was " +
			"revoked. Check control_nodes in the profile, or ask another administrator for a new profile."
	}
	asked := strings.Join(c.profile.ControlNodes, ", ")
	switch fault.KindOf(err) {
	case fault.Unavailable:
		if refusesProfile(err) {
			return asked + " refuses this profile. It was revoked, or it is for another mesh. Another administrator can " +
				"look: iapmesh get admins. " + recoverProfileHint
		}
		return "Asked: " + asked + ". Check that these control nodes run and can be reached. --timeout waits longer."
	case fault.Unauthenticated:
		return "The mesh does not accept this profile. Use another one (--profile), or ask an administrator for a new one. " +
			recoverProfileHint
	case fault.Conflict:
		return "Look at the present state, then decide again."
	case fault.Internal:
		return "This is a bug in iapmesh. The log of the leader says more; iapmesh status shows which node that is."
	}
	return ""
}

// refusesProfile recognizes all that a node says of a certificate that it refuses.
func refusesProfile(err error) bool { return strings.Contains(err.Error(), "tls: bad certificate") }

// needs reads from a command's Use line what it must be given: arguments, which are optional in brackets, and
// flags. What follows a brace is for the command to check.
func needs(cmd *cobra.Command) (arguments []string, flags []*pflag.Flag) {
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
	arguments, flags := needs(cmd)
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
		return usagef("%s is missing", strings.TrimSuffix(arguments[len(args)], "..."))
	case len(args) > len(arguments) && missing >= 0:
		extra := args[len(arguments)]
		return usagef("unexpected argument %q: did you mean --%s %s?", extra, flags[missing].Name, extra)
	case len(args) > len(arguments):
		return usagef("unexpected argument %q", args[len(arguments)])
	case missing >= 0:
		return usagef("--%s is required", flags[missing].Name)
	}
	return nil
}
