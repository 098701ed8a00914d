// Package system wraps the system calls that differ between Unix and Windows.
//
// Windows supports only the user commands, and cannot run a node. Functions that only nodes need fail or do
// nothing there.
package system

import (
	"os/exec"
)

// KillWithChildren configures cmd so that canceling its context also kills its child processes.
func KillWithChildren(cmd *exec.Cmd) {
	OwnProcessGroup(cmd)
	cmd.Cancel = func() error { return killGroup(cmd.Process) }
}
