package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/joincommand"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Opening specifies how to open a loopback-only node to connections from other nodes.
type Opening struct {
	File    string // the path of node.yaml
	Address string // the host at which other nodes reach this node
	// ListenMesh is the new mesh listen address. If empty, the current address is kept, except that a loopback
	// address is changed to listen on all interfaces.
	ListenMesh string
	// ListenGossip is like ListenMesh for gossip. It defaults to DefaultListenGossip if the node had no gossip
	// listener.
	ListenGossip string
	DryRun       bool
}

// Change records a changed field of node.yaml.
type Change struct {
	Field  string `json:"field"`
	Before string `json:"before,omitempty"`
	After  string `json:"after"`
}

// Opened describes what Open has done, or would do in a dry run.
type Opened struct {
	Changes  []Change // empty if the node was already open
	NodeYAML string
	Mesh     string // the advertised addresses
	Gossip   string
	DataDir  string
	Owner    string // see Created.Owner
	Warnings []string
}

// Open changes the addresses in node.yaml, and preserves the rest of the file byte for byte. The node must be
// restarted afterward.
func (in *Interview) Open(ctx context.Context, o Opening) (*Opened, error) {
	in.warnings, in.listeners = nil, nil
	data, err := readUnchanged(o.File)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%w: run the command as root on a node, or specify --config-dir", err)
	}
	c, err := readNode(o.File, string(data))
	if err != nil {
		return nil, err
	}
	if c.DialOut {
		return nil, fault.New(fault.Invalid, "%s sets dial_out, so the node accepts no inbound connections", o.File)
	}

	err = in.obtain(ctx, question{flag: "--open", prompt: "Address of this machine", answer: &o.Address,
		check: func(ctx context.Context) (string, error) { return in.checkOwnAddress(ctx, &o.Address) }})
	if err != nil {
		return nil, err
	}

	mesh := cmp.Or(o.ListenMesh, openListener(c.Listen.Mesh))
	gossip := cmp.Or(o.ListenGossip, openListener(cmp.Or(c.Listen.Gossip, DefaultListenGossip)))
	if c.Listen.Gossip == "" {
		in.checkPort(ctx, "--listen-gossip", gossip)
	}
	if joincommand.IsLoopback(c.Listen.Mesh) && !stillListens(mesh, c.Listen.Mesh) {
		in.warn(fmt.Errorf("the node will no longer listen on %s: replace that address with %s in control_nodes "+
			"of your profile", c.Listen.Mesh, advertised(o.Address, mesh)))
	}

	out := &Opened{NodeYAML: string(data), DataDir: c.DataDir, Owner: ownerOf(c.DataDir).name,
		Mesh: advertised(o.Address, mesh), Gossip: advertised(o.Address, gossip)}
	for _, f := range []struct {
		section, key, value string
		in                  *string
	}{
		{"listen", "mesh", mesh, &c.Listen.Mesh},
		{"listen", "gossip", gossip, &c.Listen.Gossip},
		{"advertise", "mesh", out.Mesh, &c.Advertise.Mesh},
		{"advertise", "gossip", out.Gossip, &c.Advertise.Gossip},
		{"advertise", "proxy", o.proxyAddress(&c), &c.Advertise.Proxy},
	} {
		if *f.in != f.value {
			out.Changes = append(out.Changes, Change{f.section + "." + f.key, *f.in, f.value})
			out.NodeYAML, *f.in = setField(out.NodeYAML, f.section, f.key, f.value), f.value
		}
	}

	if err := c.Validate(); err != nil {
		return nil, err
	}
	if got, err := readNode(o.File, out.NodeYAML); err != nil || !reflect.DeepEqual(got, c) {
		return nil, manualEditError(o.File, out.Changes)
	}

	out.Warnings = in.warnings
	if o.DryRun || len(out.Changes) == 0 {
		return out, nil
	}
	if err := rewrite(o.File, out.NodeYAML); err != nil {
		return nil, fault.New(fault.Invalid, "write %s: %w", o.File, err)
	}
	return out, nil
}

// proxyAddress returns advertise.proxy for the opened node. Setup initially advertises the application's host
// name, but that name will soon resolve to other nodes too, so probing it would not test this node. The node
// therefore advertises its own address, as joining nodes do. A custom value is kept.
func (o Opening) proxyAddress(c *node.Config) string {
	host, port, _ := net.SplitHostPort(c.Advertise.Proxy)
	listenHost, listenPort, err := net.SplitHostPort(c.Listen.Proxy)
	reachable := listenHost == "" || listenHost == o.Address || net.ParseIP(listenHost).IsUnspecified()
	if err != nil || !reachable || port != listenPort {
		return c.Advertise.Proxy
	}

	previousHost, _, _ := net.SplitHostPort(c.Advertise.Mesh) // set by an earlier --open or --join
	if host == previousHost || isRouteHost(filepath.Join(filepath.Dir(o.File), "mesh.yaml"), host) {
		return net.JoinHostPort(o.Address, port)
	}
	return c.Advertise.Proxy
}

// isRouteHost reports whether a route in meshFile serves host. A missing or invalid file has no routes.
func isRouteHost(meshFile, host string) bool {
	data, err := readUnchanged(meshFile)
	if err != nil {
		return false
	}

	docs, err := resource.Parse(meshFile, data)
	return err == nil && slices.ContainsFunc(docs, func(d resource.Document) bool {
		route, ok := d.Spec.(*resource.Route)
		return ok && slices.Contains(route.Hosts, host)
	})
}

// readUnchanged reads a file without normalizing its line endings.
func readUnchanged(file string) ([]byte, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return usertext.ReadBytes(file, f, node.MaxConfig)
}

func manualEditError(file string, changes []Change) error {
	var fields []string
	for _, c := range changes {
		fields = append(fields, c.Field+": "+quote(c.After))
	}
	return fault.New(fault.Invalid, "setup cannot edit %s because of its layout, so nothing was changed. Set "+
		"these fields yourself: %s", file, strings.Join(fields, ", "))
}

// stillListens reports whether a listener on listen also accepts connections to the address previous.
func stillListens(listen, previous string) bool {
	host, _, _ := net.SplitHostPort(listen)
	everywhere := host == "" || net.ParseIP(host).IsUnspecified()
	return listen == previous || everywhere && listen == advertised(host, previous)
}

// openListener converts a loopback listen address to one on all interfaces. Other addresses are returned
// unchanged.
func openListener(listen string) string {
	if joincommand.IsLoopback(listen) {
		return advertised("0.0.0.0", listen)
	}
	return listen
}

func (in *Interview) checkOwnAddress(ctx context.Context, host *string) (string, error) {
	*host = strings.ToLower(*host)
	if err := validHost(*host); err != nil {
		return "", err
	}
	if joincommand.IsLoopback(*host) {
		return "", refusedError{fmt.Errorf("other machines cannot connect to %s", *host)}
	}
	if ip := net.ParseIP(*host); ip != nil {
		return "", checkOwnIP(ip)
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	addresses, err := in.lookupHost(ctx, *host)
	if err != nil { // the node cannot gossip under a name that does not resolve
		return "", refusedError{fmt.Errorf("%s needs a DNS record that points to this machine: %w", *host, err)}
	}
	return *host + " resolves to " + strings.Join(addresses, ", "), nil
}

// checkOwnIP checks that ip is a local address. A mismatch is only a warning, because NAT may forward another
// address to this machine.
func checkOwnIP(ip net.IP) error {
	own, err := net.InterfaceAddrs()
	if err != nil {
		return notYetError{fmt.Errorf("cannot determine whether %s is a local address: %w", ip, err)}
	}
	for _, address := range own {
		if network, ok := address.(*net.IPNet); ok && network.IP.Equal(ip) {
			return nil
		}
	}
	return notYetError{fmt.Errorf("%s is not a local address: it works only if NAT forwards it to "+
		"this machine", ip)}
}

// rewrite replaces a file atomically, preserving its owner, its mode and any symlink to it.
func rewrite(path, content string) error {
	path, err := filepath.EvalSymlinks(path)
	if err != nil {
		return err
	}
	info, err := os.Stat(path)
	if err != nil {
		return err
	}

	out, err := atomicfile.Create(path)
	if err != nil {
		return err
	}
	defer out.Discard()

	if uid, gid, ok := system.Owner(info); ok {
		err = out.Chown(uid, gid)
	}
	_, written := out.WriteString(content)
	if err := errors.Join(err, written, out.Chmod(info.Mode().Perm())); err != nil {
		return err
	}
	return out.Replace()
}
