package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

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

// recoverProfileHint ends the advice for somebody without a profile that works.
const recoverProfileHint = "If no owner has a profile that works, run as root on a control node: " +
	"iapmesh admin recover NAME"

// exitStatus is that of a program which a command has run. The program has said what is wrong.
type exitStatus int

var errNoPaging = fault.New(fault.Conflict,
	"a control node of an older release has answered, and cannot continue the list: upgrade it")
