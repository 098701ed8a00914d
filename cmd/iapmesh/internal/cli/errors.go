package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/node/membership"
)

// usageError is a command line that cannot be understood: exit status 2.
type usageError struct{ err error }

func (e usageError) Error() string { return e.err.Error() }
func (e usageError) Unwrap() error { return e.err }

// Usage marks an error as a mistake in the command line, for exit status 2.
func Usage(err error) error { return usageError{err} }

// Usagef is [Usage] for a new error.
func Usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// hintedError knows better than its kind what to do about it.
type hintedError struct {
	err  error
	hint string
}

func (e hintedError) Error() string { return e.err.Error() }
func (e hintedError) Unwrap() error { return e.err }

// Hint adds advice to an error, which is printed on a line of its own. It returns nil if err is nil.
func Hint(err error, format string, args ...any) error {
	if err == nil {
		return nil
	}
	return hintedError{err, LineText(format, args...)}
}

// HintOf returns the advice that Hint has added to an error, or "".
func HintOf(err error) string {
	h, _ := errors.AsType[hintedError](err)
	return h.hint
}

// HintNotFound tells the user how to list the objects of a type, if err is of kind NotFound.
func HintNotFound(types string, err error) error {
	if fault.Is(err, fault.NotFound) && !profile.OutcomeUnknown(err) {
		return Hint(err, "To list them, run: iapmesh get %s", types)
	}
	return err
}

// ErrReported fails a command whose output has said why.
var ErrReported = errors.New("reported")

// ErrNotCommitted ends a command with exit status 4: what it revoked is refused in a region that reaches no
// leader, and the output has said so.
var ErrNotCommitted = errors.New("not committed")

// Report prints the error of a command with advice, and returns the exit status.
func (c *Context) Report(ctx context.Context, cmd *cobra.Command, err error) int {
	if err == nil {
		return 0
	}
	if errors.Is(err, ErrReported) {
		c.reportOutcome(ctx.Err() != nil)
		return 1
	}
	if errors.Is(err, ErrNotCommitted) {
		return 4
	}
	if status, ok := errors.AsType[ExitStatus](err); ok {
		return int(status)
	}
	if ctx.Err() != nil {
		c.Note("%s: interrupted", cmd.CommandPath())
		if help := HintOf(err); help != "" && c.outcomeUnknown() { // it says where a new key was kept
			fmt.Fprintln(c.Stderr, help)
		}
		c.reportOutcome(true)
		return 1
	}
	// An error may have several lines, also of others. None of them looks like the beginning of another error.
	text := strings.ReplaceAll(strings.TrimRight(err.Error(), "\n"), "\n", "\n  ")
	fmt.Fprintf(c.Stderr, "%s %s: %s\n", Painter(IsTerminal(c.Stderr))(Red, "error:"), cmd.CommandPath(), text)
	if help := c.Remedy(cmd, err); help != "" {
		fmt.Fprintln(c.Stderr, help)
	}
	c.reportOutcome(false)
	if c.Output == "json" {
		c.printErrorInfo(err)
	}

	if errors.As(err, new(usageError)) {
		return 2
	}
	if removed, ok := errors.AsType[*membership.RemovedError](err); ok && removed.LogUploaded {
		return 3 // for a supervisor: deploy/systemd/iapmesh.service lets it rest
	}
	return 1
}

// printErrorInfo prints the code and objects of an error as one line of JSON. It uses stderr, because scripts
// take anything on stdout for a result.
func (c *Context) printErrorInfo(err error) {
	if errors.As(err, new(usageError)) {
		err = fault.Wrap(fault.Invalid, err)
	}

	info := fault.InfoOf(err)
	line, _ := EncodeJSON(struct { // strings always encode
		Code       string   `json:"code"`
		Objects    []string `json:"objects,omitempty"`
		Incomplete bool     `json:"incomplete,omitempty"`
		Unknown    bool     `json:"outcome_unknown,omitempty"`
	}{info.Code, info.Objects, info.Incomplete, c.outcomeUnknown()})
	fmt.Fprintf(c.Stderr, "%s\n", bytes.TrimSpace(line))
}

// Remedy returns the advice for an error, or "".
func (c *Context) Remedy(cmd *cobra.Command, err error) string {
	var h hintedError
	switch {
	case errors.As(err, &h):
		return h.hint
	case errors.As(err, new(usageError)):
		return fmt.Sprintf("Run \"%s --help\".", cmd.CommandPath())
	case profile.SessionEnded(err):
		return "" // the error has the login command
	case c.Client == nil:
		return "" // it never came to ask the mesh, and the error names what is wrong
	}
	if fault.CodeOf(err) == diag.ErrorServerNotTrusted {
		return "No request was sent. The server at this address is not a control node of your mesh, or it was " +
			"revoked. Check control_nodes in the profile, or ask another administrator for a new profile."
	}
	asked := strings.Join(c.Profile.ControlNodes, ", ")
	switch fault.KindOf(err) {
	case fault.Unavailable:
		if RefusesProfile(err) {
			return asked + " rejected this profile. It was revoked or belongs to a different mesh. Another " +
				"administrator can check with: iapmesh get admins. " + recoverProfileHint
		}
		if fault.CodeOf(err) == diag.ErrorNoLeader {
			return NoLeaderHint(err)
		}
		return "Tried: " + asked + ". Check that these control nodes are running and reachable, or " +
			"increase --timeout."
	case fault.Unauthenticated:
		return "The mesh does not accept this profile. Use another one (--profile), or ask an administrator for a new one. " +
			recoverProfileHint
	case fault.Conflict:
		return "Review the current state before you try again."
	case fault.Internal:
		return "This is a bug in iapmesh. See the leader's log for details; iapmesh status shows which node " +
			"is the leader."
	}
	return ""
}

// NoLeaderHint returns the advice when control nodes respond, but have no leader.
func NoLeaderHint(err error) string {
	if diag.Field.In(err) == diag.EtcdField {
		return "This mesh keeps its state in etcd. If the problem lasts, follow docs/runbooks/etcd.md."
	}
	return "To see which control nodes are down, run \"iapmesh get members\". " +
		"If most control nodes are permanently lost, follow docs/runbooks/lost-quorum.md."
}

// RefusesProfile reports whether a node has rejected the certificate of the profile.
func RefusesProfile(err error) bool { return strings.Contains(err.Error(), "tls: bad certificate") }

// recoverProfileHint ends the advice for somebody without a profile that works.
const recoverProfileHint = "If no owner has a working profile, run as root on a control node: iapmesh " +
	"recover admin NAME"

// ExitStatus is the exit status of a program that a command has run. It is passed on without a message.
type ExitStatus int

func (s ExitStatus) Error() string { return "exit status " + strconv.Itoa(int(s)) }

// ErrNoPaging means that a control node of an older release answered a request for a further page.
var ErrNoPaging = fault.New(fault.Conflict,
	"the control node that responded is too old to return the next page: upgrade it")
