package drain

import (
	"errors"
	"net"
	"os"
	"syscall"
)

// maxBacklog stops the accept loop if clients connect faster than it can accept. It is the default of
// net.core.somaxconn.
const maxBacklog = 4096

// takeBacklog accepts the pending connections, and makes the kernel refuse all later ones.
func takeBacklog(l *net.TCPListener) []net.Conn {
	raw, err := l.SyscallConn()
	if err != nil {
		return nil // the listener is closed
	}

	var files []*os.File
	_ = raw.Control(func(listener uintptr) { // fails only if the listener is closed
		for range maxBacklog {
			fd, _, err := syscall.Accept4(int(listener), syscall.SOCK_CLOEXEC)
			if err == nil {
				files = append(files, os.NewFile(uintptr(fd), "tcp"))
			} else if !errors.Is(err, syscall.ECONNABORTED) && !errors.Is(err, syscall.EINTR) {
				break
			}
		}
		// Use Shutdown, because Close would first wait for the goroutine in Accept, and the backlog could fill
		// again.
		_ = syscall.Shutdown(int(listener), syscall.SHUT_RD)
	})

	var conns []net.Conn
	for _, f := range files {
		if c, err := net.FileConn(f); err == nil {
			conns = append(conns, c)
		}
		_ = f.Close() // the connection has its own descriptor
	}
	return conns
}
