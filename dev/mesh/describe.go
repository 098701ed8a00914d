package mesh

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/shell"
)

// Description is the content of dev.json, which describes a running development mesh. Scripts rely on its
// field names.
type Description struct {
	Regions          []Region  `json:"regions"`
	Hosts            HostNames `json:"hosts"`
	Provider         Provider  `json:"idp"`
	CAFile           string    `json:"ca_file"` // path of the development CA certificate, in PEM
	AdminProfile     string    `json:"admin_profile"`
	BootstrapKeyFile string    `json:"bootstrap_key_file"`
	MeshYAML         string    `json:"mesh_yaml"`
}

// Region describes the node of one region.
type Region struct {
	Name    string `json:"name"`
	Proxy   string `json:"proxy"` // host:port, like API and Ops
	API     string `json:"api"`
	Ops     string `json:"ops"`
	Console string `json:"console"` // URL
	PID     int    `json:"pid"`
	DataDir string `json:"data_dir"`
}

// HostNames are the names that each region serves, on its own port.
type HostNames struct {
	Echo    string `json:"echo"`
	Billing string `json:"billing"`
	SignIn  string `json:"sign_in"`
}

// Provider describes the development identity provider.
type Provider struct {
	Issuer string     `json:"issuer"`
	Users  []dev.User `json:"users"`
}

// Read reads a dev.json.
func Read(file string) (*Description, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, fault.New(fault.NotFound, "%w", err)
	}
	d := &Description{}
	if err := json.Unmarshal(data, d); err != nil {
		return nil, fault.New(fault.Invalid, "read %s: %w", file, err)
	}
	return d, nil
}

// describe writes dev.json.
func (m *Mesh) describe() (*Description, error) {
	d := &Description{
		Hosts:    HostNames{Echo: EchoHost, Billing: BillingHost, SignIn: SignInHost},
		Provider: Provider{Issuer: m.idpURL(), Users: m.services.users},
		CAFile:   m.authority.CertFile(), AdminProfile: m.path(profileFile), BootstrapKeyFile: m.path(keyFile),
		MeshYAML: m.path(meshFile),
	}
	for i, region := range regions {
		config, err := m.readNodeFile(i)
		if err != nil {
			return nil, err
		}
		d.Regions = append(d.Regions, Region{
			Name: region, Proxy: local(m.ports.proxy(i)), API: local(m.ports.api(i)), Ops: local(m.ports.ops(i)),
			Console: m.consoleURL(i), PID: m.processes[i].cmd.Process.Pid, DataDir: config.DataDir,
		})
	}
	return d, m.writeJSON(descriptFile, d)
}

// becomeDefault makes this mesh's profile the CLI's default, unless the current default belongs to a mesh
// that is not a development mesh. If it does not set the default, it returns instructions for the user.
func (m *Mesh) becomeDefault() string {
	set := "export IAPMESH_PROFILE=" + shell.Quote(m.path(profileFile))
	path, err := profile.Path(profile.DefaultName)
	if err != nil {
		return set
	}
	have, err := profile.Load(path)
	switch {
	case err == nil && have.TrustDomain != TrustDomain:
		return set + "   # your default profile belongs to another mesh and was not changed"
	case err != nil && !fault.Is(err, fault.NotFound):
		return set + "   # " + err.Error()
	}
	if _, err := m.profile.Save(path); err != nil {
		return set + "   # " + err.Error()
	}
	return ""
}

// forgetDefault removes the default profile if it belongs to this mesh, which is about to be deleted.
func (m *Mesh) forgetDefault() error {
	if m.profile == nil {
		return nil
	}
	path, err := profile.Path(profile.DefaultName)
	if err != nil {
		return nil // no default profile can have been written
	}
	if have, err := profile.Load(path); err != nil || have.Mesh != m.profile.Mesh {
		return nil // missing, or belongs to another mesh
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("default profile: %w", err)
	}
	return nil
}
