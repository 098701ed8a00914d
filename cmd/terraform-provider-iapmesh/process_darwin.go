package main

import (
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// processStart identifies the moment at which a process started. It returns "" if that is unknown.
func processStart(pid int) string {
	info, err := unix.SysctlKinfoProc("kern.proc.pid", pid)
	if err != nil {
		return ""
	}
	return strconv.FormatInt(info.Proc.P_starttime.Nano(), 10)
}

// processArguments returns the command line of a process, followed by its environment, or nil if that is
// unknown.
func processArguments(pid int) []string {
	line, err := unix.SysctlRaw("kern.procargs2", pid)
	if err != nil {
		return nil
	}
	return strings.Split(string(line), "\x00")
}
