package node

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
)

// PendingError is a [Config.Preflight] error that does not imply a mistake in node.yaml. A later installation
// step may supply what is missing, or only the node's own user may be able to see it.
type PendingError struct {
	Field string // field in node.yaml
	Err   error
}

func (e *PendingError) Error() string { return e.Field + ": " + e.Err.Error() }
func (e *PendingError) Unwrap() error { return e.Err }

// fieldErr attributes err to a field, as a PendingError if pending is true. It returns nil if err is nil.
func fieldErr(field string, err error, pending bool) error {
	switch {
	case err == nil:
		return nil
	case pending:
		return &PendingError{field, err}
	}
	return diag.InField(field, err)
}

// Preflight returns every problem that would keep a node from starting on this machine and that can be
// detected without a key provider or the network. It changes nothing. It is the only validation performed
// by [New] and "iapmesh check", so every configuration check that a component enforces belongs here.
//
// offHost indicates that the configuration may be meant for another machine. In that case, anything missing
// on this machine is reported as a [PendingError].
func (c *Config) Preflight(offHost bool) error {
	if err := c.Validate(); err != nil {
		return err
	}

	_, addresses := c.Addresses()
	sizes := spool.Config{SegmentBytes: c.Audit.SegmentBytes, MaxBytes: c.Audit.MaxBytes}
	errs := slices.Concat(c.sharedPorts(), c.nonlocalAddresses())
	errs = append(errs, addresses, c.preflightMembership(offHost))
	for _, err := range fault.List(sizes.ValidateSizes()) {
		errs = append(errs, fieldErr("audit", err, false))
	}

	isPending := func(err error) bool { return offHost && errors.Is(err, fs.ErrNotExist) }
	if c.loadsCertificates() {
		for i, f := range c.TLS.Certificates {
			_, err := keypair.Load(f.CertFile, f.KeyFile)
			errs = append(errs, fieldErr(fmt.Sprintf("tls.certificates[%d]", i), err, isPending(err)))
		}
	}

	if c.HasRole(keyring.RoleControl) && c.Store.IsEtcd() {
		_, err := c.Store.EtcdConfig("", "")
		if isPending(err) {
			err = &PendingError{"store", err}
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

type listenField struct{ field, address string }

func (c *Config) listenFields() []listenField {
	all := []listenField{{"listen.mesh", c.Listen.Mesh}, {"listen.gossip", c.Listen.Gossip},
		{"listen.console", c.Listen.Console}, {"listen.ops", c.Listen.Ops}, {"listen.pprof", c.Listen.Pprof}}
	if c.HasRole(keyring.RoleProxy) {
		all = append(all, listenField{"listen.proxy", c.Listen.Proxy}, listenField{"listen.http", c.Listen.HTTP},
			listenField{"listen.device", c.Listen.Device})
	}
	return all
}

// nonlocalAddresses returns a PendingError for each listen address that is not assigned to this machine,
// since it may be assigned later. A running node repeats this check periodically, so it opens a socket only
// for addresses that are on no interface.
func (c *Config) nonlocalAddresses() (errs []error) {
	for _, l := range c.listenFields() {
		at, err := netip.ParseAddrPort(l.address)
		if err != nil || at.Addr().IsUnspecified() || isInterfaceAddress(at.Addr()) {
			continue
		}

		// Binding may still succeed, for example to 127.0.0.2, or to a floating address with ip_nonlocal_bind.
		tried, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(at.Addr(), 0)))
		if err == nil {
			_ = tried.Close() // nothing was sent
		} else if errors.Is(err, syscall.EADDRNOTAVAIL) {
			errs = append(errs, &PendingError{l.field, fault.New(fault.Invalid, "this machine does not have the "+
				"address %s: listen on a local address, and put the public address in advertise", at.Addr())})
		}
	}
	return errs
}

func isInterfaceAddress(address netip.Addr) bool {
	all, _ := net.InterfaceAddrs() // on error, the caller falls back to binding the address
	return slices.ContainsFunc(all, func(a net.Addr) bool {
		network, ok := a.(*net.IPNet)
		return ok && network.IP.Equal(address.AsSlice())
	})
}

// sharedPorts returns an error for each pair of listeners whose addresses conflict.
func (c *Config) sharedPorts() (errs []error) {
	all := c.listenFields()
	for i, l := range all {
		for _, earlier := range all[:i] {
			if collide(l.address, earlier.address) {
				errs = append(errs, diag.FieldError(l.field, " %s: %s already uses this port: choose another", l.address,
					earlier.field))
			}
		}
	}
	return errs
}

func collide(a, b string) bool {
	hostA, portA, errA := net.SplitHostPort(a)
	hostB, portB, errB := net.SplitHostPort(b)
	if errA != nil || errB != nil || portA != portB || portA == "0" {
		return false
	}
	// Only Linux forbids a listener on a specific address alongside a wildcard listener on the same port.
	return hostA == hostB || runtime.GOOS == "linux" && (isWildcardHost(hostA) || isWildcardHost(hostB))
}

// preflightMembership checks that the data directory belongs to this node, or that the node is configured to
// join.
func (c *Config) preflightMembership(offHost bool) error {
	have, err := identity.ReadPublic(c.DataDir)
	switch {
	case fault.Is(err, fault.NotFound):
		return c.preflightJoin(offHost)
	case fault.Is(err, fault.Denied):
		return &PendingError{"name, region and roles", err}
	case err != nil:
		return err
	}
	err = have.Matches(c.IdentityConfig())
	switch {
	case offHost && have.Name != c.Name:
		return &PendingError{"data_dir", err}
	case err != nil || have.NodeID != "":
		return err
	}
	return c.preflightJoin(offHost)
}

func (c *Config) preflightJoin(offHost bool) error {
	key := c.Join.Key
	if len(c.joinAddresses()) == 0 || key == (Credential{}) {
		// A control node may be the mesh's first node, on which iapmesh init has not run yet.
		return fieldErr("join", fault.New(fault.Invalid, "%s has not joined a mesh: set join.addresses and "+
			"join.key, or create a mesh with `iapmesh init`", c.DataDir), offHost || c.HasRole(keyring.RoleControl))
	}
	if readsOnce(key) {
		return nil
	}
	_, err := c.joinSecret()
	// A missing key is reported as pending, because installation scripts fetch the key last and only systemd
	// can open a systemd credential.
	pending := errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) ||
		key.Credential != "" && os.Getenv("CREDENTIALS_DIRECTORY") == "" ||
		key.Env != "" && offHost && os.Getenv(key.Env) == ""
	return fieldErr("join.key", err, pending)
}

// readsOnce reports whether the secret may come from a pipe, which can be read only once.
func readsOnce(key Credential) bool {
	info, err := os.Stat(key.File)
	return key.FD != 0 || err == nil && !info.IsDir() && (!info.Mode().IsRegular() ||
		strings.HasPrefix(key.File, "/dev/fd/") || key.File == "/dev/stdin")
}

func (c *Config) joinSecret() (keyring.ProvisioningSecret, error) {
	text := c.Join.Key.Text
	if text == "" {
		var err error
		if text, err = c.Join.Key.Read(); err != nil {
			return keyring.ProvisioningSecret{}, err
		}
	}
	secret, err := keyring.ParseSecret(text)
	if secret.IsPublic() && c.Join.Token.isZero() {
		err = fault.New(fault.Invalid, "key %s requires a token from this machine's platform: set "+
			"join.token.file or join.token.command", secret.ID())
	}
	return secret, err
}
