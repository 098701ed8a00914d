package proclimit

import (
	"unsafe"

	"golang.org/x/sys/windows"
)

// Files returns the process's limit on open files and sockets.
func Files() int64 { return Unlimited }

func systemMemory() int64 {
	query := windows.NewLazySystemDLL("kernel32.dll").NewProc("GlobalMemoryStatusEx")
	if query.Find() != nil {
		return Unlimited
	}

	var status struct { // MEMORYSTATUSEX
		length, _     uint32
		totalPhysical uint64
		_             [6]uint64
	}
	status.length = uint32(unsafe.Sizeof(status))
	if ok, _, _ := query.Call(uintptr(unsafe.Pointer(&status))); ok == 0 {
		return Unlimited
	}
	return int64(status.totalPhysical)
}
