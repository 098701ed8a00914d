//go:build !linux

package atomicfile

import "os"

// SyncData falls back to Sync, because not every system has fdatasync.
func SyncData(f *os.File) error { return f.Sync() }
