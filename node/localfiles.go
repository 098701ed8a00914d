package node

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileaccess"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/checks/expiry"
	"github.com/iapmesh/iapmesh/node/identity"
)

// pemFiles lists the certificate and key files that a node uses.
type pemFiles struct {
	certificates []expiry.File
	keys         []string
}

func (p *pemFiles) add(field, path string, use expiry.Use) {
	if path != "" {
		p.certificates = append(p.certificates, expiry.File{Field: field, Path: path, Use: use})
	}
}

func (p *pemFiles) addPair(parent, certFile, keyFile string, use expiry.Use) {
	p.add(parent+".cert_file", certFile, use)
	if keyFile != "" {
		p.keys = append(p.keys, keyFile)
	}
}

// pemFiles lists every field of node.yaml that names certificates. TestEveryCertificateFieldWarnsOfExpiry
// fails if one is missing.
func (c *Config) pemFiles() (p pemFiles) {
	if c.loadsCertificates() {
		for i, f := range c.TLS.Certificates {
			p.addPair(fmt.Sprintf("tls.certificates[%d]", i), f.CertFile, f.KeyFile, expiry.Server)
		}
	}
	if c.HasRole(keyring.RoleControl) {
		p.add("store.tls.ca_file", c.Store.TLS.CAFile, expiry.TrustedAtStart)
		p.addPair("store.tls", c.Store.TLS.CertFile, c.Store.TLS.KeyFile, expiry.Client)
	}

	for i, e := range c.Audit.Export {
		field := fmt.Sprintf("audit.export[%d].tls", i)
		p.add(field+".ca_file", e.TLS.CAFile, expiry.Trusted)
		p.addPair(field, e.TLS.CertFile, e.TLS.KeyFile, expiry.Client)
	}
	p.add("audit.bucket.ca_file", c.Audit.Bucket.CAFile, expiry.TrustedAtStart)
	p.add("tracing.tls.ca_file", c.Tracing.TLS.CAFile, expiry.Trusted)
	p.addPair("tracing.tls", c.Tracing.TLS.CertFile, c.Tracing.TLS.KeyFile, expiry.Client)

	for i, t := range c.KubernetesTokens {
		p.add(fmt.Sprintf("kubernetes_tokens[%d].ca_file", i), t.CAFile, expiry.TrustedAtStart)
	}
	for i, r := range c.Rotate {
		field, store := fmt.Sprintf("rotate[%d].secret_store.", i), r.SecretStore
		p.add(field+"aws_secrets_manager.ca_file", store.AWS.CAFile, expiry.TrustedAtStart)
		p.add(field+"gcp_secret_manager.ca_file", store.GCP.CAFile, expiry.TrustedAtStart)
		p.add(field+"vault.ca_file", store.Vault.CAFile, expiry.TrustedAtStart)
	}
	return p
}

// loadsCertificates reports whether the node reads tls.certificates.
func (c *Config) loadsCertificates() bool {
	return c.HasRole(keyring.RoleProxy) || c.Listen.Console != ""
}

// Warnings returns the warnings that "iapmesh check" prints in addition to the errors from Preflight and
// Check. blockers are problems that will probably keep the node from starting, such as files that its user
// cannot open. expiring describes certificates that have expired or expire soon. Warnings contacts no server.
//
// Permission problems are only warnings, because the check ignores ACLs and could otherwise block a node that
// would have started.
func (c *Config) Warnings(ctx context.Context, now time.Time) (blockers, expiring []string) {
	files := expiry.Local{Files: c.pemFiles().certificates}
	for _, w := range files.FileWarnings(now, nil) {
		expiring = append(expiring, w.Text)
	}

	for _, err := range c.startBlockers(ctx) {
		blockers = append(blockers, err.Error())
	}
	return blockers, expiring
}

// startBlockers returns problems with the node's files that Preflight must not treat as errors, either
// because it cannot be sure of them or because startup reports them anyway.
func (c *Config) startBlockers(ctx context.Context) []error {
	errs := c.accessErrors()
	if len(errs) > 0 {
		return errs
	}
	return fault.List(c.checkIdentity(ctx))
}

func (c *Config) accessErrors() (errs []error) {
	user, ok := fileaccess.NodeUser(c.DataDir)
	if !ok {
		return nil
	}

	err := user.CheckDataDir(c.DataDir)
	if err != nil {
		errs = append(errs, diag.InField("data_dir", err))
	}
	if user.UID == os.Geteuid() {
		// This process runs as the node's user, so Preflight and Check open the other files directly. That is
		// more reliable than inspecting their permissions.
		return errs
	}

	files := c.pemFiles()
	paths := files.keys
	for _, f := range files.certificates {
		paths = append(paths, f.Path)
	}
	for _, path := range slices.Compact(slices.Sorted(slices.Values(paths))) {
		errs = append(errs, fault.List(user.CheckReadable(path))...)
	}
	return errs
}

// checkIdentity decrypts the node's keys in the same way as startup does. It never calls a key management
// service, because the service bills and logs each call. A running node tests the service daily; see
// rehearsals.planSeal.
func (c *Config) checkIdentity(ctx context.Context) error {
	_, err := identity.ReadPublic(c.DataDir)
	if err != nil {
		return nil //nolint:nilerr // Preflight reports it, or the node has not joined yet
	}

	local := seal.Directory{Path: c.DataDir, URLs: c.Seal} // no KMS openers
	wraps, err := local.Wraps(ctx)
	if err != nil {
		return diag.InField("data_dir", err)
	}
	if slices.ContainsFunc(wraps, func(w seal.Wrap) bool { return isKeyService(w.URL) }) {
		return nil
	}

	_, err = identity.Read(ctx, local)
	if err != nil {
		return fault.New(fault.Invalid, "%s", strings.Join(strings.Fields(err.Error()), " "))
	}
	return nil
}

func isKeyService(url string) bool {
	return !strings.HasPrefix(url, "file://") && !strings.HasPrefix(url, "base64key://")
}
