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

// device is the name of the network device that each host has beside lo.
const device = "wan0"

// Host is one host of a Network.
type Host struct {
	name, region string
	address      atomic.Pointer[netip.Addr]
	namespace    *os.File // /proc/…/ns/net: the namespace lives while this is open
	device       *os.File // what the host sends and receives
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

// Open returns the host of a network namespace that exists already, such as /proc/PID/ns/net. It is in no Network.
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

// Address is the host's address now.
func (h *Host) Address() netip.Addr { return *h.address.Load() }

// Move gives the host another address. Connections by the old one break.
func (h *Host) Move(to netip.Addr) error {
	h.address.Store(&to)
	return h.Do(func() error { return setAddress(to) })
}

// Do runs f on this host: sockets that it opens and processes that it starts are the host's.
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
		return nil, err // a name would be looked up by other threads, on the real host
	}
	err = h.Do(func() error {
		c, err = (&net.Dialer{}).DialContext(ctx, network, addr)
		return err
	})
	return c, err
}

// onThread runs f on a thread that may change its namespace, and puts the thread back.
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
		// A thread that cannot go home stays locked, and so ends with this goroutine.
		if unix.Setns(int(home.Fd()), unix.CLONE_NEWNET) == nil {
			runtime.UnlockOSThread()
		}
		done <- err
	}()
	return <-done
}

func threadNamespace() string { return fmt.Sprintf("/proc/self/task/%d/ns/net", unix.Gettid()) }

// openDevice makes this thread's namespace a device whose packets are read and written here.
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

// setAddress gives this thread's device an address; all hosts share 10.0.0.0/8.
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

// configure is netdevice(7).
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
