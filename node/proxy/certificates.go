package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/hostpattern"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/node/assertion"
	"github.com/iapmesh/iapmesh/node/internal/config/storedcert"
	"github.com/iapmesh/iapmesh/node/state"
)

// reloadEach is how often the certificate files are checked for changes.
const reloadEach = 2 * time.Second

// CertificateFiles holds the paths of two PEM files: a certificate with its chain, and its private key.
type CertificateFiles struct{ CertFile, KeyFile string }

// Certificates selects the TLS certificate to present to a user by the requested server name (SNI). Run
// reloads the files when they change, and Follow loads the certificates that are stored in the mesh.
type Certificates struct {
	files  []CertificateFiles
	issued func(name string) *tls.Certificate
	logger *slog.Logger
	table  atomic.Pointer[certificateTable]
	stored atomic.Pointer[storedTable]
	warned sync.Once // logs the warning about a missing certificate only once
}

type certificateTable struct {
	byName map[string][]*tls.Certificate // keyed by exact or wildcard name, such as "*.example.com"
	pairs  []*keypair.Pair
	stamps string
}

func (t *certificateTable) add(pair *keypair.Pair) {
	t.pairs = append(t.pairs, pair)
	for _, name := range pair.Names() {
		t.byName[name] = append(t.byName[name], &pair.Certificate)
	}
}

// storedTable holds the certificates in Settings.certificates that this proxy receives.
type storedTable struct {
	certificateTable
	from []storedcert.Copy
	err  error // the first secret that could not be loaded

	consoleHosts []string // empty if there are no stored certificates
}

// LoadCertificates reads all certificate files. The issued function looks up certificates for names that no
// file covers. If it is nil, at least one pair of files is required. If logger is nil, logs are discarded.
func LoadCertificates(
	files []CertificateFiles, issued func(name string) *tls.Certificate, logger *slog.Logger,
) (*Certificates, error) {
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	c := &Certificates{files: files, issued: issued, logger: logger}
	if len(files) == 0 && issued == nil {
		return nil, fault.New(fault.Invalid,
			"certificates: at least one pair of cert_file and key_file is required")
	}
	t, err := c.load()
	if err != nil {
		return nil, err
	}
	c.table.Store(t)
	c.stored.Store(&storedTable{})
	return c, nil
}

func (c *Certificates) load() (*certificateTable, error) {
	// Stat the files before reading them, so that the next reload detects a concurrent change.
	t := &certificateTable{byName: map[string][]*tls.Certificate{}, stamps: c.stamps()}
	var errs []error
	for _, f := range c.files {
		pair, err := keypair.Load(f.CertFile, f.KeyFile)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		if why := pair.Problem(time.Now()); why != "" {
			c.logger.Warn("browsers may refuse a TLS certificate: replace it", "file", f.CertFile, "reason", why)
		}
		t.add(&pair)
	}
	return t, errors.Join(errs...)
}

// Follow loads the stored certificates that a view holds for a proxy. They are being served by the time it
// returns. Follow must not be called concurrently.
func (c *Certificates) Follow(v *state.View, nodeID string, secrets assertion.Secrets) {
	old, copies := c.stored.Load(), storedcert.ServedBy(v, v.Keyring.Nodes[nodeID])
	var consoleHosts []string
	if len(copies) > 0 {
		consoleHosts = v.Config.Settings.Console.Hosts
	}
	if old.err == nil && slices.Equal(old.from, copies) && slices.Equal(old.consoleHosts, consoleHosts) {
		return
	}

	t := &storedTable{from: copies, consoleHosts: consoleHosts}
	t.byName = map[string][]*tls.Certificate{}
	for _, stored := range copies {
		if pair, err := stored.Open(v.Keyring, secrets); err != nil {
			t.err = cmp.Or(t.err, err)
		} else {
			t.add(&pair)
		}
	}

	if t.err != nil && !slices.Equal(old.from, copies) {
		c.logger.Error("cannot load a stored certificate: replace its secret", "error", t.err)
	}
	c.stored.Store(t)
}

// Problem returns the reason why browsers may reject one of the certificates in files or secrets at now, or
// "" if all are acceptable. It ignores a stored certificate that is served for none of its names.
func (c *Certificates) Problem(now time.Time) string {
	stored, tables := c.stored.Load(), c.tables()
	served := slices.DeleteFunc(slices.Clone(stored.pairs), func(pair *keypair.Pair) bool {
		return !slices.ContainsFunc(pair.Names(),
			func(name string) bool { return c.find(tables, name) == &pair.Certificate })
	})

	for _, pair := range slices.Concat(c.table.Load().pairs, served) {
		if why := pair.Problem(now); why != "" {
			return pair.File + ": " + why
		}
	}

	if stored.err != nil {
		return stored.err.Error()
	}
	return ""
}

// stamps returns the files' modification times and sizes, which are used to detect changes.
func (c *Certificates) stamps() string {
	var b strings.Builder
	for _, f := range c.files {
		for _, name := range []string{f.CertFile, f.KeyFile} {
			if info, err := os.Stat(name); err == nil {
				fmt.Fprintf(&b, "%d/%d ", info.ModTime().UnixNano(), info.Size())
			} else {
				b.WriteString("- ")
			}
		}
	}
	return b.String()
}

// Reload rereads the files if any of them has changed. If any file is unusable, all loaded certificates stay
// in use, and the next Reload tries again.
func (c *Certificates) Reload() error {
	if c.stamps() == c.table.Load().stamps {
		return nil
	}
	t, err := c.load()
	if err != nil {
		return fmt.Errorf("reload certificates: %w", err)
	}
	c.table.Store(t)
	return nil
}

// Run periodically reloads the files until ctx is canceled.
func (c *Certificates) Run(ctx context.Context) error {
	tick := time.NewTicker(reloadEach)
	defer tick.Stop()

	last := ""
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}

		text := ""
		if err := c.Reload(); err != nil {
			text = err.Error()
		}
		if text != "" && text != last { // do not log the same error repeatedly
			c.logger.Error("cannot reload the TLS certificates: the old ones stay in use", "error", text)
		}
		last = text
	}
}

// GetCertificate returns the certificate for the requested server name. It searches the files first, then the
// stored certificates, and then the certificates that the mesh has obtained. In each, it prefers an exact
// match to a single-label wildcard. A certificate that is expired or not yet valid is returned only if no
// valid certificate matches. If nothing matches, it returns the first file or stored certificate, again
// preferring a valid one.
func (c *Certificates) GetCertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	name := strings.TrimSuffix(strings.ToLower(hello.ServerName), ".")
	if found := c.find(c.tables(), name); found != nil {
		return found, nil
	}
	c.warned.Do(func() {
		c.logger.Warn("users cannot connect, because there is no certificate: add certificates or acme to "+
			"Settings in mesh.yaml, or add one to tls.certificates in node.yaml", "host", name)
	})
	return nil, fault.New(fault.NotFound, "there is no certificate for %.80q", name)
}

// certificateTables holds the files' certificates and the stored certificates, in order of precedence.
type certificateTables [2]*certificateTable

func (c *Certificates) tables() certificateTables {
	return certificateTables{c.table.Load(), &c.stored.Load().certificateTable}
}

func (c *Certificates) find(tables certificateTables, name string) *tls.Certificate {
	if found := preferValid(c.matches(tables, name)); found != nil {
		return found
	}
	return preferValid(tables.fallbacks(c.stored.Load().consoleHosts))
}

// fallbacks yields the certificates for a name that none of them covers. It skips those that cover one of the
// console's hosts, because the console's certificate is a node's only file if the others are stored.
func (tables certificateTables) fallbacks(consoleHosts []string) iter.Seq[*tls.Certificate] {
	return func(yield func(*tls.Certificate) bool) {
		for _, t := range tables {
			for _, pair := range t.pairs {
				forConsole := slices.ContainsFunc(consoleHosts,
					func(host string) bool { return hostpattern.Covers(pair.Names(), host) })
				if !forConsole && !yield(&pair.Certificate) {
					return
				}
			}
		}
	}
}

// preferValid returns the first candidate that is valid now, or else the first candidate, or else nil.
func preferValid(candidates iter.Seq[*tls.Certificate]) (first *tls.Certificate) {
	now := time.Now()
	for c := range candidates {
		if c.Leaf == nil || !now.Before(c.Leaf.NotBefore) && !now.After(c.Leaf.NotAfter) {
			return c
		}
		first = cmp.Or(first, c)
	}
	return first
}

// matches yields the certificates that cover a name, in order of precedence.
func (c *Certificates) matches(tables certificateTables, name string) iter.Seq[*tls.Certificate] {
	_, domain, _ := strings.Cut(name, ".")
	names := [...]string{name, "*." + domain}

	return func(yield func(*tls.Certificate) bool) {
		for _, t := range tables {
			for _, name := range names {
				for _, found := range t.byName[name] {
					if !yield(found) {
						return
					}
				}
			}
		}
		if c.issued == nil {
			return
		}

		for _, name := range names {
			if found := c.issued(name); found != nil && !yield(found) {
				return
			}
		}
	}
}

// Shown returns the certificate that GetCertificate selects for a lowercase name, or nil. It also returns the
// certificate's file, which is "secret NAME" for a stored certificate, and empty if the mesh obtained the
// certificate itself.
func (c *Certificates) Shown(name string) (_ *tls.Certificate, file string) {
	tables := c.tables()
	found := c.find(tables, name)
	for _, t := range tables {
		for _, pair := range t.pairs {
			if found == &pair.Certificate {
				return found, pair.File
			}
		}
	}
	return found, ""
}

// Names lists the names in the files' certificates and in the stored certificates, sorted.
func (c *Certificates) Names() []string {
	var names []string
	for _, t := range c.tables() {
		names = slices.AppendSeq(names, maps.Keys(t.byName))
	}

	slices.Sort(names)
	return slices.Compact(names)
}

// FileNames is like [Certificates.Names], but lists only the names in certificate files.
func (c *Certificates) FileNames() []string { return slices.Sorted(maps.Keys(c.table.Load().byName)) }
