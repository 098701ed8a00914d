package system

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"slices"
	"unsafe"

	"golang.org/x/sys/windows"
)

// OwnProcessGroup keeps Ctrl-C from a command.
func OwnProcessGroup(cmd *exec.Cmd) {
	cmd.SysProcAttr = &windows.SysProcAttr{CreationFlags: windows.CREATE_NEW_PROCESS_GROUP}
}

func killGroup(p *os.Process) error { return p.Kill() }

// Writable is only for nodes.
func Writable(string) error { return errors.ErrUnsupported }

// Owner returns false: users have no numbers.
func Owner(fs.FileInfo) (uid, gid int, ok bool) { return 0, 0, false }

// everybody are the groups in which all users of a computer are.
var everybody = []windows.WELL_KNOWN_SID_TYPE{
	windows.WinWorldSid, windows.WinAuthenticatedUserSid, windows.WinBuiltinUsersSid, windows.WinInteractiveSid,
}

// Shared reports whether the access control list of a file lets all users read it, or cannot be read. Its
// mode says nothing.
func Shared(path string, _ fs.FileInfo) bool {
	security, err := windows.GetNamedSecurityInfo(path, windows.SE_FILE_OBJECT, windows.DACL_SECURITY_INFORMATION)
	if err != nil {
		return true
	}
	list, _, err := security.DACL()
	if err != nil || list == nil { // without a list, everybody may do everything
		return true
	}
	for i := range uint32(list.AceCount) {
		var entry *windows.ACCESS_ALLOWED_ACE
		if windows.GetAce(list, i, &entry) != nil {
			return true
		}
		reads := entry.Mask&(windows.FILE_READ_DATA|windows.GENERIC_READ|windows.GENERIC_ALL) != 0
		who := (*windows.SID)(unsafe.Pointer(&entry.SidStart)) //nolint:gosec // it begins there
		if entry.Header.AceType == windows.ACCESS_ALLOWED_ACE_TYPE && reads &&
			slices.ContainsFunc(everybody, who.IsWellKnown) {
			return true
		}
	}
	return false
}

// Unshare is the command after which only its owner has access to a file.
func Unshare(path string) string {
	return `icacls "` + path + `" /inheritance:r /grant:r "` + os.Getenv("USERNAME") + `:F"`
}

// Lock is only for nodes and administrators.
func Lock(*os.File, bool) error { return errors.ErrUnsupported }

// Unlock ends Lock.
func Unlock(*os.File) error { return errors.ErrUnsupported }

// SyncDir does nothing: Windows cannot sync a directory.
func SyncDir(*os.File) error { return nil }

// NothingToRead is only for nodes.
func NothingToRead(uintptr) bool { return false }
