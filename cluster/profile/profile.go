// Package profile manages the file that the CLI uses to connect to a mesh. A profile contains the control
// nodes' addresses, the root CAs that authenticate them, and the administrator's certificate and key. Anyone
// who has the file can act as that administrator, so it is written with mode 0600, and is rejected if other
// users can read it.
package profile

import (
	"cmp"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
)

// Profile holds one administrator's credentials and connection settings for one mesh.
type Profile struct {
	Mesh         string   `json:"mesh"`          // mesh ID
	TrustDomain  string   `json:"trust_domain"`  // SPIFFE trust domain
	Name         string   `json:"name"`          // administrator's name
	ControlNodes []string `json:"control_nodes"` // host:port
	Roots        string   `json:"roots"`         // PEM
	Certificate  string   `json:"certificate"`   // PEM
	Key          string   `json:"key"`           // PEM, PKCS #8

	// Learned lists the control node addresses that the mesh last reported. Any other address in ControlNodes
	// was added manually, and is kept when the mesh reports new addresses.
	Learned []string `json:"learned,omitempty"`

	// Revoked lists the control nodes that the mesh no longer trusts. The client rejects their certificates,
	// which may remain valid for up to a day.
	Revoked *Revoked `json:"revoked,omitempty"`

	// Session is nil for a stored profile.
	Session *Session `json:"session,omitempty"`

	Clock func() time.Time `json:"-"` // Clock is used to check certificate validity. If nil, time.Now is used.
}

// Revoked lists the IDs of revoked control nodes, and the revision at which a control node reported them.
type Revoked struct {
	Revision string   `json:"revision"`
	Nodes    []string `json:"nodes"`
}

const (
	maxProfile = 1 << 20
	version    = 1 // file format version
)

// Dir returns the directory for named profiles, which is iapmesh/profiles in the user's configuration
// directory.
func Dir() (string, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", fault.New(fault.Invalid, "profile: cannot find your configuration directory: %w", err)
	}
	return filepath.Join(dir, "iapmesh", "profiles"), nil
}

// DefaultName is the name of the profile that is used if none is specified.
const DefaultName = "default"

// Path resolves a profile reference to a file path. A reference that contains a slash or ends in .json is a
// path, and anything else is a profile name. An empty reference defaults to IAPMESH_PROFILE, and then to
// DefaultName. If the reference is a profile's contents, the error wraps [secretpath.ErrContents].
func Path(ref string) (string, error) {
	source := "profile"
	if ref == "" {
		source = "IAPMESH_PROFILE"
		ref = cmp.Or(os.Getenv(source), DefaultName)
	}

	if err := CheckRef(ref); err != nil {
		// Keep the ID of a provisioning key, which tells the user which key they have exposed.
		if redacted := keyring.Redact(ref); CheckRef(redacted) == nil {
			err = fmt.Errorf("there is no profile %s: %w", redacted, err)
		}
		return "", fmt.Errorf("%s: %w", source, err)
	}
	return resolve(ref)
}

// CheckRef returns an error if ref looks like a profile's contents instead of its name or path.
func CheckRef(ref string) error {
	path, _ := resolve(ref) // without a configuration directory, no named profile exists
	return secretpath.CheckName(ref, path)
}

func resolve(ref string) (string, error) {
	if strings.ContainsRune(ref, filepath.Separator) || strings.HasSuffix(ref, ".json") {
		return ref, nil
	}
	dir, err := Dir()
	if err != nil {
		return "", err
	}
	return filepath.Join(dir, ref+".json"), nil
}

// Load reads the profile identified by ref. See [Path].
func Load(ref string) (*Profile, error) {
	path, err := Path(ref)
	if err != nil {
		return nil, err
	}

	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fault.New(fault.NotFound,
			"there is no profile %s: specify one with --profile or IAPMESH_PROFILE. If you ran "+
				"`iapmesh setup` with sudo, run this command with sudo too. `iapmesh init` creates a "+
				"profile, and `iapmesh dev` sets its own as the default. To sign in with SSO, run `iapmesh admin "+
				"login CONSOLE`. If you lost your only profile, run as root "+
				"on a control node: iapmesh recover admin NAME", path)
	}
	if err != nil {
		return nil, fault.New(fault.Invalid, "profile: %w", err)
	}

	if credential.OpenToOthers(path, info) {
		return nil, fault.New(fault.Invalid, "profile %s: other users can read its key (mode %04o): run %s",
			path, info.Mode().Perm(), system.Unshare(path))
	}
	if info.Size() > maxProfile {
		return nil, fault.New(fault.Invalid, "profile %s: too long (%d bytes; the limit is %d)", path, info.Size(),
			maxProfile)
	}

	data, err := os.ReadFile(path)
	if err != nil {
		return nil, fault.New(fault.Invalid, "profile: %w", err)
	}
	p, err := Parse(data)
	if err != nil {
		return nil, fmt.Errorf("profile %s: %w", path, err)
	}
	return p, nil
}

// Parse decodes the contents of a profile file.
func Parse(data []byte) (*Profile, error) {
	data = usertext.Decode(data)
	if err := fileformat.CheckJSON(data, version); err != nil {
		return nil, err
	}
	p := &Profile{}
	if err := json.Unmarshal(data, p); err != nil {
		return nil, fault.New(fault.Invalid, "%w", err)
	}
	return p, nil
}

// Save atomically writes the profile, with mode 0600, to the file identified by ref, and returns its path. It
// replaces an existing file, unless that file has a newer format.
func (p *Profile) Save(ref string) (string, error) {
	path, err := Path(ref)
	if err != nil {
		return "", err
	}

	named := path
	if real, err := filepath.EvalSymlinks(path); err == nil {
		path = real // write to the target to preserve the symlink
	}

	unlock, err := lock(path)
	if err != nil {
		return "", err
	}
	defer unlock()

	if err := fileformat.CheckFile(path, version); err != nil {
		return "", fmt.Errorf("profile %w", err)
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return "", fault.New(fault.Invalid, "profile: %w", err)
	}

	data, err := p.Encode()
	if err != nil {
		return "", err
	}
	if err := atomicfile.Write(path, data, 0o600); err != nil {
		return "", fault.New(fault.Invalid, "profile: %w", err)
	}
	return named, nil
}

// Encode returns the content of the profile's file.
func (p *Profile) Encode() ([]byte, error) {
	data, err := json.MarshalIndent(struct {
		Version int `json:"version"`
		*Profile
	}{version, p}, "", "  ")
	if err != nil {
		return nil, fault.New(fault.Internal, "profile: %w", err)
	}
	return append(data, '\n'), nil
}

// Credential returns the administrator's certificate and key.
func (p *Profile) Credential() (*tls.Certificate, error) {
	pair, err := keypair.Decode("the profile", []byte(p.Certificate), []byte(p.Key))
	if err != nil {
		return nil, fault.New(fault.Invalid, "profile of %s: certificate and key: %w", p.Name, err)
	}
	return &pair.Certificate, nil
}

// PrivateKey returns the administrator's private key.
func (p *Profile) PrivateKey() (ed25519.PrivateKey, error) {
	credential, err := p.Credential()
	if err != nil {
		return nil, err
	}
	key, ok := credential.PrivateKey.(ed25519.PrivateKey)
	if !ok {
		return nil, fault.New(fault.Invalid, "profile of %s: its key is %T, must be Ed25519", p.Name,
			credential.PrivateKey)
	}
	return key, nil
}

// RootPool returns a pool of the mesh's root CAs.
func (p *Profile) RootPool() (*x509.CertPool, error) {
	pool, err := pemtext.Pool([]byte(p.Roots))
	if err != nil {
		return nil, fault.New(fault.Invalid, "profile of %s: roots: %w", p.Name, err)
	}
	return pool, nil
}

// RootCertificates returns the CAs that the profile trusts.
func (p *Profile) RootCertificates() []*x509.Certificate {
	roots, _ := pemtext.Certificates([]byte(p.Roots)) // RootPool reports unusable roots
	return roots
}

// OwnRoot returns the CA that issued the administrator's certificate. See also [RootToPin].
func (p *Profile) OwnRoot() (*x509.Certificate, error) {
	credential, err := p.Credential()
	if err != nil {
		return nil, err
	}
	for _, root := range p.RootCertificates() {
		if credential.Leaf.CheckSignatureFrom(root) == nil {
			return root, nil
		}
	}
	return nil, fault.New(fault.Invalid, "profile of %s: its certificate was not issued by any "+
		"of its roots", p.Name)
}

// CertificatePEM encodes DER certificates as PEM, the format used in profiles.
func CertificatePEM(ders ...[]byte) string {
	var b strings.Builder
	for _, der := range ders {
		b.Write(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}
	return b.String()
}
