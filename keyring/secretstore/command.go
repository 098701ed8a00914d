package secretstore

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/keyring"
)

// killGrace is how long to wait for a command that has been killed, or whose children keep its output open.
const killGrace = 5 * time.Second

// command stores the secret by running a program and passing the secret as one line on its standard input.
// The program's output is counted and discarded, because it may contain the secret in an unrecognizable form.
// A program that needs to report something must log it itself.
type command struct{ args []string }

// Put implements Store.
func (c command) Put(ctx context.Context, secret keyring.ProvisioningSecret) error {
	var out counter
	cmd := exec.CommandContext(ctx, c.args[0], c.args[1:]...)
	cmd.Stdin = strings.NewReader(secret.String() + "\n")
	cmd.Stdout, cmd.Stderr = &out, &out // a shared writer, so that only one goroutine writes to it
	cmd.Dir = "/"

	// Do not pass on the provisioning key with which this node itself joined.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.Contains(v, "=iapk_") })
	system.KillWithChildren(cmd)
	cmd.WaitDelay = killGrace

	err := cmd.Run()
	switch exit := (*exec.ExitError)(nil); {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return fault.New(fault.Unavailable, "command %s: timed out", c.args[0])
	case errors.As(err, &exit):
		return fault.New(fault.Unavailable,
			"command %s: %s (its output of %d bytes is not logged because it could contain the key)", c.args[0],
			exit.ProcessState, out)
	}
	return fault.New(fault.Unavailable, "command %s: %w", c.args[0], err)
}

// counter is an io.Writer that counts and discards its input.
type counter int

func (c *counter) Write(p []byte) (int, error) {
	*c += counter(len(p))
	return len(p), nil
}
