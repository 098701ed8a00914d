package secretstore

import (
	"crypto/tls"
	"errors"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

// Config specifies where a secret is stored. Exactly one field must be set.
type Config struct {
	File    string   `yaml:"file"`    // absolute path; replaced atomically, mode 0600
	Command []string `yaml:"command"` // absolute path and arguments; receives the secret on standard input
	AWS     AWS      `yaml:"aws_secrets_manager"`
	GCP     GCP      `yaml:"gcp_secret_manager"`
	Vault   Vault    `yaml:"vault"`
}

// AWS identifies an existing secret in AWS Secrets Manager. Credentials come from the SDK's default sources:
// the environment, a profile or a role.
type AWS struct {
	SecretID string `yaml:"secret_id"` // name or ARN
	Region   string `yaml:"region"`
	Endpoint string `yaml:"endpoint"` // defaults to the region's endpoint
	CAFile   string `yaml:"ca_file"`  // PEM; defaults to the system's roots
}

// GCP identifies an existing secret in Google Secret Manager. It is accessed with Application Default
// Credentials.
type GCP struct {
	Secret   string `yaml:"secret"`   // projects/P/secrets/S or projects/P/locations/L/secrets/S
	Endpoint string `yaml:"endpoint"` // defaults to Google's endpoint for the secret's location
	CAFile   string `yaml:"ca_file"`
}

// Vault identifies a field of a secret in a Vault KV version 2 engine.
type Vault struct {
	Address   string                `yaml:"address"`
	Mount     string                `yaml:"mount"`
	Path      string                `yaml:"path"`
	Field     string                `yaml:"field"`     // defaults to "key"
	Namespace string                `yaml:"namespace"` // optional
	CAFile    string                `yaml:"ca_file"`
	Token     credential.Credential `yaml:"token"` // reread for each write
}

// Kind returns the kind of the configured secret store, or "" unless exactly one is configured.
func (c *Config) Kind() Kind {
	var found []Kind
	for kind, set := range map[Kind]bool{
		KindFile: c.File != "", KindCommand: len(c.Command) > 0, KindAWS: c.AWS != AWS{}, KindGCP: c.GCP != GCP{},
		KindVault: c.Vault != Vault{},
	} {
		if set {
			found = append(found, kind)
		}
	}
	if len(found) != 1 {
		return ""
	}
	return found[0]
}

var gcpSecret = lazy.MustCompile(
	`^projects/[a-zA-Z0-9.:_-]+(/locations/[a-z0-9-]+)?/secrets/[a-zA-Z0-9_-]+$`)

// Validate returns all problems in c, with field as the prefix of their field paths.
func (c *Config) Validate(field string) error {
	var errs []error
	bad := func(name, format string, args ...any) {
		errs = append(errs, diag.FieldError(field+"."+name, format, args...))
	}

	endpoint := func(name, value string, required bool) {
		if value == "" && !required {
			return
		}
		u, err := url.Parse(value)
		switch {
		case err != nil || u.Host == "" || u.User != nil:
			bad(name, ": must have the form https://HOST") // not quoted, because a URL can contain a password
		case u.Scheme != "https" && (u.Scheme != "http" || !localhost.Is(u.Hostname())):
			bad(name, " %.80q: must be https: the key must not be sent in clear text", value)
		}
	}

	switch c.Kind() {
	case "":
		return diag.FieldError(field,
			": set exactly one of file, command, aws_secrets_manager, gcp_secret_manager, vault")
	case KindFile:
		if !filepath.IsAbs(c.File) || strings.HasSuffix(c.File, "/") {
			bad("file", " %.80q: must be an absolute path", c.File)
		}
	case KindCommand:
		if !filepath.IsAbs(c.Command[0]) {
			bad("command", " %.80q: must begin with an absolute path", c.Command[0])
		}
	case KindAWS:
		if c.AWS.SecretID == "" {
			bad("aws_secrets_manager.secret_id", ": is required")
		}
		if c.AWS.Region == "" {
			bad("aws_secrets_manager.region", ": is required")
		}
		endpoint("aws_secrets_manager.endpoint", c.AWS.Endpoint, false)
	case KindGCP:
		if !gcpSecret.MatchString(c.GCP.Secret) {
			bad("gcp_secret_manager.secret", " %.80q: must have the form projects/PROJECT/secrets/SECRET",
				c.GCP.Secret)
		}
		endpoint("gcp_secret_manager.endpoint", c.GCP.Endpoint, false)
	case KindVault:
		endpoint("vault.address", c.Vault.Address, true)
		for _, part := range []struct{ name, value string }{{"mount", c.Vault.Mount}, {"path", c.Vault.Path}} {
			if !plainPath(part.value) {
				bad("vault."+part.name, " %.80q: must be a path without empty parts, . or ..", part.value)
			}
		}
		if c.Vault.Token.FD != 0 {
			bad("vault.token.fd", ": a file descriptor can be read only once: use file, env or credential")
		} else if err := c.Vault.Token.Validate(field + ".vault.token"); err != nil {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// plainPath reports whether a Vault API path keeps its meaning when it is used in a URL.
func plainPath(p string) bool {
	return !strings.ContainsAny(p, "?#%\\") && !slices.ContainsFunc(strings.Split(p, "/"),
		func(part string) bool { return part == "" || part == "." || part == ".." })
}

// Check returns an error if this machine lacks something that the secret store needs, such as a writable
// directory or a CA file. The configuration must be valid. Check does not contact the secret store.
func (c *Config) Check(field string) error {
	switch c.Kind() {
	case KindFile:
		dir := filepath.Dir(c.File)
		if err := system.Writable(dir); err != nil {
			return diag.FieldError(field+".file",
				": the directory %s does not exist, or this user cannot write to it: %w", dir, err)
		}
		if info, err := os.Lstat(c.File); err == nil && !info.Mode().IsRegular() {
			return diag.FieldError(field+".file", ": %s is not a regular file", c.File)
		}
	case KindCommand:
		if _, err := exec.LookPath(c.Command[0]); err != nil {
			return diag.FieldError(field+".command", ": %w", err)
		}
	case KindAWS:
		return checkCA(field+".aws_secrets_manager", c.AWS.CAFile)
	case KindGCP:
		return checkCA(field+".gcp_secret_manager", c.GCP.CAFile)
	case KindVault:
		err := checkCA(field+".vault", c.Vault.CAFile)
		// Report errors only for a token file, because the service's environment variables may differ from this
		// process's.
		if _, tokenErr := c.Vault.Token.Read(); tokenErr != nil && c.Vault.Token.File != "" {
			err = errors.Join(err, diag.FieldError(field+".vault.token", ": %w", tokenErr))
		}
		return err
	}
	return nil
}

func checkCA(field, path string) error {
	_, err := httpClient(path)
	if err != nil {
		return diag.FieldError(field+".ca_file", ": %w", err)
	}
	return nil
}

// httpClient returns a client that trusts the roots in caFile, or the system's roots if caFile is empty. It
// does not follow redirects, so that the secret goes only to the configured host.
func httpClient(caFile string) (*http.Client, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = &tls.Config{MinVersion: tls.VersionTLS12}
	transport.DisableKeepAlives = true // requests are rare

	if caFile != "" {
		pem, err := pemtext.ReadFile(caFile)
		if err != nil {
			return nil, err
		}
		roots, err := pemtext.Pool(pem)
		if err != nil {
			return nil, fault.New(fault.Invalid, "%s: %w", caFile, err)
		}
		transport.TLSClientConfig.RootCAs = roots
	}

	return &http.Client{
		Transport:     transport,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}, nil
}
