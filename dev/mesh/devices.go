package mesh

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	_ "embed" // for go:embed
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"software.sslmate.com/src/go-pkcs12"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/shell"
)

//go:embed devices.yaml.tmpl
var devicesTemplate string

const (
	devicesFile = "devices.yaml"
	// laptopPEM is the file with a managed device's certificate, its CA certificate and its key. It is stored
	// next to the development CA, so that a browser needs to import it only once.
	laptopPEM      = "laptop.pem"
	laptopFile     = "laptop.p12" // PKCS #12 copy for browsers, in the data directory
	laptopPassword = "laptop"     // some systems cannot import a file without a password
)

// deviceURL returns the URL of the device check listener, or "" if the mesh does not check devices.
func (m *Mesh) deviceURL() string {
	if !m.kept.Devices {
		return ""
	}
	return fmt.Sprintf("https://%s:%d", SignInHost, m.ports.device(0))
}

func (m *Mesh) strongURL() string {
	return fmt.Sprintf("https://%s:%d/strong", EchoHost, m.ports.proxy(0))
}

// writeDevices writes the laptop's certificate for browsers, and the sample configuration that requires it.
func (m *Mesh) writeDevices() error {
	if !m.kept.Devices {
		return nil
	}

	file := filepath.Join(m.config.CADir, laptopPEM)
	laptop, err := openLaptop(file)
	if err != nil {
		return fault.New(fault.Invalid, "laptop certificate %s: %w", file, err)
	}

	// Use legacy encryption, because macOS before 15 supports nothing newer.
	forBrowsers, err := pkcs12.LegacyDES.Encode(laptop.PrivateKey, laptop.Leaf, nil, laptopPassword)
	if err != nil {
		return fmt.Errorf("write %s: %w", laptopFile, err)
	}
	if err := m.writeFile(laptopFile, forBrowsers); err != nil {
		return err
	}

	if _, err := os.Stat(m.path(devicesFile)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	text, err := render(devicesFile, devicesTemplate, struct {
		URL, Laptop, Password, Curl, CA, Host string
		Echo                                  []instance
	}{
		URL: m.strongURL(), Laptop: laptopFile, Password: laptopPassword, Host: EchoHost, Echo: m.echoes(),
		Curl: "curl --cert " + shell.Quote(file) + " " + m.deviceURL(), CA: encode("CERTIFICATE", laptop.Certificate[1]),
	})
	if err != nil {
		return err
	}
	return m.writeFile(devicesFile, text)
}

// openLaptop loads the laptop's certificate and key from file, creating the file if it is missing.
func openLaptop(file string) (tls.Certificate, error) {
	if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
		if err := createLaptop(file); err != nil {
			return tls.Certificate{}, err
		}
	}
	laptop, err := tls.LoadX509KeyPair(file, file)
	if err == nil && len(laptop.Certificate) != 2 {
		err = errors.New("the CA certificate is missing: delete the file and start again")
	}
	return laptop, err
}

// createLaptop creates a device CA and a laptop certificate. It discards the CA's key, so the laptop remains
// the CA's only device.
func createLaptop(file string) error {
	authority, err := mdm.New("iapmesh development MDM")
	if err != nil {
		return err
	}
	laptop, err := authority.Issue(x509.Certificate{Subject: pkix.Name{CommonName: "dev-laptop"},
		NotAfter: time.Now().AddDate(9, 0, 0)})
	if err != nil {
		return err
	}
	key, err := x509.MarshalPKCS8PrivateKey(laptop.PrivateKey)
	if err != nil {
		return err
	}
	text := encode("CERTIFICATE", laptop.Leaf.Raw) + authority.PEM() + encode("PRIVATE KEY", key)
	return atomicfile.Write(file, []byte(text), 0o600)
}

func encode(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

// tryDevices returns the commands that apply the sample and import the laptop's certificate into browsers.
func (m *Mesh) tryDevices() string {
	apply, file := m.command("apply", "-f", m.path(devicesFile)), shell.Quote(m.path(laptopFile))
	if runtime.GOOS == "darwin" {
		return apply + "\n  security import " + file + " -P " + laptopPassword
	}
	return apply + "\n  " + `pk12util -d "sql:$HOME/.pki/nssdb" -W ` + laptopPassword + " -i " + file
}
