package cli

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/membership"
)

// usageError indicates an invalid command line. It causes exit status 2.
type usageError struct{ err error }

func (e usageError) Error() string { return e.err.Error() }
func (e usageError) Unwrap() error { return e.err }

// Usage marks err as a usage error, which causes exit status 2.
func Usage(err error) error { return usageError{err} }

// Usagef formats a new usage error. See [Usage].
func Usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// hintedError is an error with specific advice, which replaces the default advice for its kind.
type hintedError struct {
	err  error
	hint string
}

func (e hintedError) Error() string { return e.err.Error() }
func (e hintedError) Unwrap() error { return e.err }

// Hint attaches advice to an error. The advice is printed on a separate line. Hint returns nil if err is nil.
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

// HintNotFound adds a hint on how to list the objects of a type, if err is a NotFound error.
func HintNotFound(types string, err error) error {
	if fault.Is(err, fault.NotFound) && !profile.OutcomeUnknown(err) && !errors.Is(err, errOnlyLogin) {
		return Hint(err, "To list them, run: iapmesh get %s", types)
	}
	return err
}

// ErrReported makes a command fail without an error message, because its output already explains the failure.
var ErrReported = errors.New("reported")

// ErrNotCommitted makes a command exit with status 4. It means that a revocation is enforced in a region that
// cannot reach a leader, but is not committed yet. The command's output has already explained this.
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
		// The hint tells the user where a new key was saved.
		if help := HintOf(err); help != "" && c.outcomeUnknown() {
			fmt.Fprintln(c.Stderr, help)
		}
		c.reportOutcome(true)
		return 1
	}

	// Indent continuation lines, which may contain untrusted text, so that none can pass for the start of
	// another error.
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
		return 3 // tells a supervisor not to restart; see deploy/systemd/iapmesh.service
	}
	return 1
}

// printErrorInfo prints the code and objects of an error as one line of JSON. It writes to stderr, because
// scripts treat anything on stdout as a result.
func (c *Context) printErrorInfo(err error) {
	if errors.As(err, new(usageError)) {
		err = fault.Wrap(fault.Invalid, err)
	}

	info := fault.InfoOf(err)
	line, _ := EncodeJSON(struct { // encoding strings cannot fail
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
		return "" // the error already includes the login command
	case c.Client == nil:
		return "" // the mesh was never contacted, and the error explains the problem
	}

	if fault.CodeOf(err) == diag.ErrorServerNotTrusted {
		// gRPC keeps only the text of the handshake's error.
		if strings.Contains(err.Error(), x509.CertificateInvalidError{Reason: x509.Expired}.Error()) {
			return "No request was sent. A control node's certificate expires if the node has no leader for up to a " +
				"day. Start the control nodes that are down, and check this machine's clock. /readyz on a proxy " +
				"says how long it still serves users."
		}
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

// NoLeaderHint returns the advice for when control nodes respond but have no leader.
func NoLeaderHint(err error) string {
	if diag.Field.In(err) == diag.EtcdField {
		return "This mesh keeps its state in etcd. If the problem lasts, follow docs/runbooks/etcd.md."
	}
	return "To see which control nodes are down, run \"iapmesh get members\". " +
		"If most control nodes are permanently lost, follow docs/runbooks/lost-quorum.md."
}

// RefusesProfile reports whether a node has rejected the certificate of the profile.
func RefusesProfile(err error) bool { return strings.Contains(err.Error(), "tls: bad certificate") }

// recoverProfileHint is appended to the advice for a user without a working profile.
const recoverProfileHint = "If no owner has a working profile, run as root on a control node: iapmesh " +
	"recover admin NAME"

// ExitStatus is the exit status of a subprocess that a command ran. The CLI exits with the same status and
// prints no message.
type ExitStatus int

func (s ExitStatus) Error() string { return "exit status " + strconv.Itoa(int(s)) }
