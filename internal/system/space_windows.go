package system

import "golang.org/x/sys/windows"

// DiskSpace returns the bytes available to the current user, and the total size, of the volume that contains
// dir.
func DiskSpace(dir string) (free, total uint64, err error) {
	name, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return 0, 0, err
	}
	err = windows.GetDiskFreeSpaceEx(name, &free, &total, nil)
	return free, total, err
}
