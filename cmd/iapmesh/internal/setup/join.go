package setup

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
)

// Default listen addresses for a node that accepts connections, and the address value for a node that does
// not.
const (
	DefaultListenMesh   = "0.0.0.0:7443"
	DefaultListenGossip = "0.0.0.0:7946"
	NoAddress           = "none" // a value for Joining.Address that makes the node a dial-out proxy
)

// Joining specifies how a node joins an existing mesh. [Interview.CompleteJoin] fills in the empty fields.
type Joining struct {
	// Only the Plan's node name, region, certificate, listeners and directories are used.
	Plan
	Mesh         []string // host:port addresses of existing nodes
	Entrance     string   // replaces Mesh for a node that dials out
	Key          keyring.ProvisioningSecret
	Token        node.JoinToken // only for a key that requires a token
	Roles        []string       // if empty, all roles that the key grants
	Address      string         // the host at which other nodes reach this one, or NoAddress
	ListenGossip string
	Patience     time.Duration // how long to keep retrying an unresponsive mesh
}

// KeyPath returns the file from which the node reads its provisioning key. It returns "" if the key is not a
// secret and is stored in node.yaml.
func (j *Joining) KeyPath() string {
	if j.Key.IsPublic() {
		return ""
	}
	return filepath.Join(j.ConfigDir, "join.key")
}

// DialsOut reports whether the node is a proxy without an open port.
func (j *Joining) DialsOut() bool { return j.Address == NoAddress }

// ServesUsers reports whether users connect to the node.
func (j *Joining) ServesUsers() bool { return j.has(keyring.RoleProxy) && !j.DialsOut() }

// HasCertificate reports whether the node serves users with a certificate from files.
func (j *Joining) HasCertificate() bool {
	return j.ServesUsers() && j.CertFile != "" && j.CertFile != ACME
}

func (j *Joining) has(role keyring.Role) bool { return slices.Contains(j.Roles, string(role)) }

// advertised returns host combined with the port of a listen address.
func advertised(host, listen string) string {
	_, port, _ := net.SplitHostPort(listen)
	return net.JoinHostPort(host, port)
}

// NodeYAML returns the contents of node.yaml.
func (j *Joining) NodeYAML() string {
	var t text
	j.writeIdentity(&t)
	t.line("roles: %s", list(j.Roles))
	if j.DataDir != DefaultDataDir {
		t.field("data_dir", j.DataDir)
	}
	if j.DialsOut() {
		t.line("dial_out: true  # it opens no port, and connects to the other nodes itself")
	}
	if j.Entrance != "" {
		t.line("entrance: %s  # the only address that it connects to", quote(j.Entrance))
	}
	j.writeAddresses(&t)
	j.writeJoin(&t)
	j.writeCertificates(&t, j.HasCertificate())
	return t.String()
}

func (j *Joining) writeJoin(t *text) {
	t.line("join:")
	if j.Entrance == "" {
		t.line("  addresses: %s", list(j.Mesh))
	}
	if j.Key.IsPublic() {
		t.line("  key: {text: %s}  # no secret: it admits nobody without a token", quote(j.Key.String()))
	} else {
		t.line("  key: {file: %s}  # needed only until the node has joined", quote(j.KeyPath()))
	}
	if j.Token.File != "" {
		t.line("  token: {file: %s}", quote(j.Token.File))
	} else if len(j.Token.Command) > 0 {
		t.line("  token: {command: %s}", list(j.Token.Command))
	}
}

func (j *Joining) writeAddresses(t *text) {
	if !j.DialsOut() || j.ListenOps != "" {
		t.line("listen:")
	}
	if j.ListenOps != "" {
		t.line("  ops: %s  # /readyz and /metrics", quote(j.ListenOps))
	}
	if j.DialsOut() {
		return
	}

	t.line("  mesh: %s  # for administrators and other nodes", quote(j.ListenMesh))
	t.line("  gossip: %s  # TCP and UDP", quote(j.ListenGossip))
	if j.ServesUsers() {
		t.line("  proxy: %s  # HTTPS for users", quote(j.ListenProxy))
		j.writeListenHTTP(t)
	}
	j.Console.writeListener(t)

	t.line("advertise:  # where others reach this node")
	t.field("  mesh", advertised(j.Address, j.ListenMesh))
	t.field("  gossip", advertised(j.Address, j.ListenGossip))
	if j.ServesUsers() {
		t.field("  proxy", advertised(j.Address, j.ListenProxy))
	}
}

// readNode parses and validates a node.yaml in the same way as the node.
func readNode(file, yaml string) (node.Config, error) {
	c, err := node.ReadConfig(file, strings.NewReader(yaml))
	if err == nil {
		err = c.Validate()
	}
	if err == nil {
		_, err = c.Addresses()
	}
	return c, err
}

// PrepareJoin checks that WriteJoin's paths are free, and removes the leftovers of an interrupted run.
func PrepareJoin(j *Joining) error {
	if err := j.undoInterrupted(); err != nil {
		return err
	}
	return j.checkPlace()
}

func (j *Joining) checkPlace() error {
	if err := writable(j.ConfigDir); err != nil {
		return fault.New(fault.Invalid, "cannot write to %s: %w: run the command as root, or specify "+
			"--config-dir and --data-dir", j.ConfigDir, err)
	}
	if err := writable(j.DataDir); err != nil {
		return fault.New(fault.Invalid, "cannot write to %s: %w: run the command as root, or specify --data-dir",
			j.DataDir, err)
	}
	if err := j.checkOwnerReaches(); err != nil {
		return err
	}
	if found := firstFile(j.DataDir); found != "" {
		return fault.New(fault.Conflict, "the data directory %s is not empty: it contains %s. To add another "+
			"node on this machine, specify --config-dir and --data-dir", j.DataDir, found)
	}
	return j.checkFree(j.KeyPath())
}

// Written describes the files of a node that will join.
type Written struct {
	Owner   string // see Created.Owner
	Example string
}

// WriteJoin writes node.yaml, the key, and a copy of the certificate. It writes either all of them or none.
// The node joins when it starts.
func WriteJoin(ctx context.Context, j *Joining) (*Written, error) {
	if err := makeConfigDir(j.ConfigDir); err != nil {
		return nil, fault.Wrap(fault.Invalid, err)
	}
	unlock, err := atomicfile.Lock(os.Open(j.ConfigDir))
	if err != nil {
		return nil, err
	}
	defer unlock() //nolint:errcheck // the lock ends with the process

	o := ownerOf(j.DataDir)
	files, err := j.certificateFiles(o, j.HasCertificate())
	if err := errors.Join(err, j.checkPlace()); err != nil {
		return nil, err
	}
	if j.KeyPath() != "" {
		files = append(files, file{path: j.KeyPath(), content: []byte(j.Key.String() + "\n"), ofNode: true})
	}
	files = append(files, file{path: j.NodeFile(), content: []byte(j.NodeYAML()), forNode: true})

	done := &journal{}
	example, err := j.runSteps(ctx, done, j.fileSteps(done, files, o))
	if err != nil {
		return nil, fmt.Errorf("write the files: %w", err)
	}
	return &Written{Owner: o.name, Example: example}, nil
}
