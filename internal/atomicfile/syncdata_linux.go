package atomicfile

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// SyncData makes a file's content and size durable, but not its timestamps. After an in-place write, it is
// cheaper than Sync, because it needs no journal commit.
func SyncData(f *os.File) error {
	for {
		if err := unix.Fdatasync(int(f.Fd())); !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}
