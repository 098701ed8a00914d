package mesh

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The files in a data directory, which also has a subdirectory per region.
const (
	keptFile      = "dev-mesh.json"
	keyFile       = "bootstrap.key"
	profileFile   = "profile.json"
	meshFile      = "mesh.yaml"
	mcpFile       = "mcp.yaml"
	requestFile   = "request.yaml"
	descriptFile  = "dev.json"
	administrator = "dev"
)

// savedState is the state that a mesh persists between runs.
type savedState struct {
	BasePort     int    `json:"base_port"`
	ClientSecret string `json:"client_secret"` // the mesh's client secret at the provider
	Created      bool   `json:"founded"`
	Devices      bool   `json:"devices,omitempty"` // the config files include listen.device and device_url
}

// prepare opens the data directory and the CA, and checks that the ports are free.
func (m *Mesh) prepare() error {
	if err := m.openDir(); err != nil {
		return err
	}
	isNew, err := m.readKept()
	if err != nil {
		return err
	}

	m.ports = ports(m.kept.BasePort)
	if err := m.ports.validate(); err != nil {
		return err
	}
	if err := m.ports.free(); err != nil {
		if isNew {
			return fmt.Errorf("%w: choose other ports with --base-port", err)
		}
		return fmt.Errorf("%w: the mesh in %s cannot change its ports, so stop that program, or use another "+
			"--data-dir and --base-port", err, m.dir)
	}

	// The ports are free, so an existing dev.json was left by a mesh that was killed.
	if err := os.Remove(m.path(descriptFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fault.New(fault.Invalid, "data directory: %w", err)
	}

	// Save the ports only after checking them, so that the user can choose others if one is in use.
	if isNew {
		if err := m.writeKept(); err != nil {
			return err
		}
	}

	if m.authority, err = ca.Open(m.config.CADir); err != nil {
		return err
	}
	return m.writeLeaf(Hosts())
}

func (m *Mesh) openDir() error {
	if m.config.DataDir == "" {
		dir, err := os.MkdirTemp("", "iapmesh-dev-")
		if err != nil {
			return fault.New(fault.Invalid, "data directory: %w", err)
		}
		m.dir, m.temporary = dir, true
		return nil
	}

	dir, err := filepath.Abs(m.config.DataDir)
	if err == nil {
		err = os.MkdirAll(dir, 0o700)
	}
	if err != nil {
		return fault.New(fault.Invalid, "data directory: %w", err)
	}
	m.dir = dir
	return nil
}

func (m *Mesh) path(name string) string { return filepath.Join(m.dir, name) }

// readKept loads the state of an earlier run. The nodes' addresses are part of the mesh's state, so the ports
// cannot change. If there was no earlier run, it chooses the values but does not write them.
func (m *Mesh) readKept() (isNew bool, err error) {
	err = atomicfile.ReadJSON(m.path(keptFile), &m.kept)
	if errors.Is(err, fs.ErrNotExist) {
		m.kept = savedState{BasePort: cmp.Or(m.config.BasePort, DefaultBasePort), ClientSecret: rand.Text()}
		m.kept.Devices = true
		return true, nil
	}
	if err != nil {
		return false, fault.New(fault.Invalid, "read %s: %w", m.path(keptFile), err)
	}
	if m.config.BasePort != 0 && m.config.BasePort != m.kept.BasePort {
		return false, fault.New(fault.Conflict,
			"the mesh in %s uses base port %d, and cannot change it: omit --base-port, or use another --data-dir",
			m.dir, m.kept.BasePort)
	}
	return false, nil
}

func (m *Mesh) writeKept() error { return m.writeJSON(keptFile, m.kept) }

// writeJSON atomically writes a JSON file that only its owner can read.
func (m *Mesh) writeJSON(name string, v any) error {
	data, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return m.writeFile(name, append(data, '\n'))
}

func (m *Mesh) writeFile(name string, data []byte) error {
	if err := atomicfile.Write(m.path(name), data, 0o600); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

// coverRoutes issues a new certificate if the configuration has hosts that the current one does not cover. A
// wildcard would not work, because browsers reject wildcards directly under localhost. The nodes reload the
// certificate automatically.
func (m *Mesh) coverRoutes(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	resp, err := profile.Unary(ctx, m.api, iapmeshv1.ConfigServiceClient.GetResources, nil)
	if err != nil {
		return nil // no region is responding; the next call will retry
	}

	hosts := Hosts()
	for _, r := range resp.Resources {
		doc, err := resource.FromJSON(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec, "")
		if err != nil {
			return err
		}
		switch spec := doc.Spec.(type) {
		case *resource.Route:
			hosts = append(hosts, spec.Hosts...)
		case *resource.Settings:
			hosts = append(hosts, spec.SignInReturnHosts...)
		}
	}

	// The development CA can issue certificates only for names under localhost.
	hosts = slices.DeleteFunc(hosts, func(h string) bool { return !strings.HasSuffix(h, ".localhost") })
	slices.Sort(hosts)
	if hosts = slices.Compact(hosts); slices.Equal(hosts, m.covered) {
		return nil
	}
	return m.writeLeaf(hosts)
}

// writeLeaf issues the TLS certificate for the nodes and the provider. A new one is issued at each start.
func (m *Mesh) writeLeaf(hosts []string) error {
	m.covered = slices.Sorted(slices.Values(hosts))
	var err error
	m.leafCert, m.leafKey, err = m.authority.WriteLeaf(m.dir, "tls", append(hosts, "localhost", "127.0.0.1")...)
	return err
}

// initMesh creates the mesh on the first region's node, as `iapmesh init` does. If the mesh already exists,
// it only loads the profile.
func (m *Mesh) initMesh(ctx context.Context) error {
	if m.kept.Created {
		var err error
		m.profile, err = profile.Load(m.path(profileFile))
		return err
	}

	for i := range regions {
		if err := m.writeNodeFile(i); err != nil {
			return err
		}
	}

	config, err := m.readNodeFile(0)
	if err != nil {
		return err
	}
	f, err := bootstrap.Init(ctx, bootstrap.InitConfig{Config: config, TrustDomain: TrustDomain,
		Admin: administrator, Logger: m.logger})
	if err != nil {
		return fmt.Errorf("create the mesh: %w", err)
	}

	if err := m.writeFile(keyFile, []byte(f.Bootstrap.String()+"\n")); err != nil {
		return err
	}

	m.profile = &f.Profile
	m.profile.ControlNodes = nil
	for i := range regions {
		m.profile.ControlNodes = append(m.profile.ControlNodes, local(m.ports.api(i)))
	}
	if _, err := m.profile.Save(m.path(profileFile)); err != nil {
		return err
	}

	m.kept.Created = true
	return m.writeKept()
}

func (m *Mesh) readNodeFile(i int) (node.Config, error) {
	f, err := os.Open(m.nodeFile(i))
	if err != nil {
		return node.Config{}, fault.New(fault.Invalid, "%w", err)
	}
	defer f.Close()
	return node.ReadConfig(m.nodeFile(i), f)
}
