// Package system has the calls that differ between Unix and Windows.
//
// Windows has only the commands of users, and no node. What only a node needs fails there, or does nothing.
package system

import (
	"os/exec"
)

// KillWithChildren has the end of a command's context also kill the processes that it has started.
func KillWithChildren(cmd *exec.Cmd) {
	OwnProcessGroup(cmd)
	cmd.Cancel = func() error { return killGroup(cmd.Process) }
}
