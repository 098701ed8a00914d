//go:build linux

package hosts

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// device is the name of each host's network interface, in addition to lo.
const device = "wan0"

// Host is one host of a Network.
type Host struct {
	name, region string
	address      atomic.Pointer[netip.Addr]
	namespace    *os.File // /proc/…/ns/net; holding it open keeps the namespace alive
	device       *os.File // the TUN device that carries the host's packets
}

func newHost(p Place) (*Host, error) {
	h := &Host{name: p.Name, region: p.Region}
	h.address.Store(&p.Address)

	err := onThread(func() error {
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("make network namespace: %w", err)
		}
		var err error
		if h.namespace, err = os.Open(threadNamespace()); err != nil {
			return err
		}
		if h.device, err = openDevice(); err != nil {
			return err
		}
		if err := setUp("lo"); err != nil {
			return err
		}
		return setAddress(p.Address)
	})

	if err != nil {
		h.close()
		return nil, err
	}
	return h, nil
}

// Open returns a Host for an existing network namespace, such as /proc/PID/ns/net. The host belongs to no
// Network.
func Open(namespace string) (*Host, error) {
	f, err := os.Open(namespace)
	return &Host{namespace: f}, err
}

func (h *Host) close() {
	for _, f := range []*os.File{h.device, h.namespace} {
		if f != nil {
			_ = f.Close()
		}
	}
}

func (h *Host) is(name string) bool { return name == "*" || name == h.name || name == h.region }

// Address returns the host's current address.
func (h *Host) Address() netip.Addr { return *h.address.Load() }

// Move changes the host's address. Connections that use the old address break.
func (h *Host) Move(to netip.Addr) error {
	h.address.Store(&to)
	return h.Do(func() error { return setAddress(to) })
}

// Do runs f in the host's network namespace. Sockets that f opens and processes that it starts belong to the
// host.
func (h *Host) Do(f func() error) error {
	return onThread(func() error {
		if err := unix.Setns(int(h.namespace.Fd()), unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("enter host %s: %w", h.name, err)
		}
		return f()
	})
}

// Start starts a command on this host.
func (h *Host) Start(c *exec.Cmd) error { return h.Do(c.Start) }

// Listen listens on a port of this host.
func (h *Host) Listen(port int) (l net.Listener, err error) {
	err = h.Do(func() error {
		l, err = net.ListenTCP("tcp4", &net.TCPAddr{Port: port})
		return err
	})
	return l, err
}

// Dial connects from this host to an IP address and port.
func (h *Host) Dial(ctx context.Context, network, addr string) (c net.Conn, err error) {
	if _, err := netip.ParseAddrPort(addr); err != nil {
		return nil, err // a name would be resolved by other threads, outside the namespace
	}
	err = h.Do(func() error {
		c, err = (&net.Dialer{}).DialContext(ctx, network, addr)
		return err
	})
	return c, err
}

// onThread runs f on a locked OS thread, and then restores the thread's network namespace.
func onThread(f func() error) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread()
		home, err := os.Open(threadNamespace())
		if err != nil {
			runtime.UnlockOSThread()
			done <- err
			return
		}
		defer home.Close()

		err = f()
		// If the namespace cannot be restored, the thread stays locked, so it exits with this goroutine.
		if unix.Setns(int(home.Fd()), unix.CLONE_NEWNET) == nil {
			runtime.UnlockOSThread()
		}
		done <- err
	}()
	return <-done
}

func threadNamespace() string { return fmt.Sprintf("/proc/self/task/%d/ns/net", unix.Gettid()) }

// openDevice creates a TUN device in the current thread's network namespace.
func openDevice() (*os.File, error) {
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("open /dev/net/tun: %w", err)
	}

	request, err := unix.NewIfreq(device)
	if err == nil {
		request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
		err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
	}
	if err == nil {
		err = unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, unix.TUN_F_CSUM|unix.TUN_F_TSO4) // see frame
	}
	if err != nil {
		_ = unix.Close(fd)
		return nil, fmt.Errorf("make device %s: %w", device, err)
	}
	return os.NewFile(uintptr(fd), device), nil
}

// setAddress assigns an address to the device in the current thread's namespace. All hosts share 10.0.0.0/8.
func setAddress(a netip.Addr) error {
	if err := configure(device, unix.SIOCSIFADDR,
		func(r *unix.Ifreq) error { return r.SetInet4Addr(a.AsSlice()) }); err != nil {
		return err
	}
	if err := configure(device, unix.SIOCSIFNETMASK,
		func(r *unix.Ifreq) error { return r.SetInet4Addr([]byte{255, 0, 0, 0}) }); err != nil {
		return err
	}
	return setUp(device)
}

func setUp(name string) error {
	return configure(name, unix.SIOCSIFFLAGS, func(r *unix.Ifreq) error {
		r.SetUint16(unix.IFF_UP | unix.IFF_RUNNING)
		return nil
	})
}

// configure performs a netdevice(7) ioctl on the named interface.
func configure(name string, request uint, set func(*unix.Ifreq) error) error {
	r, err := unix.NewIfreq(name)
	if err != nil {
		return err
	}
	if err := set(r); err != nil {
		return err
	}

	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(fd) }()
	if err := unix.IoctlIfreq(fd, request, r); err != nil {
		return fmt.Errorf("configure device %s: %w", name, err)
	}
	return nil
}
