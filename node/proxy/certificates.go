package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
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
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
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
	byName   map[string][]*tls.Certificate // keyed by exact or wildcard name, such as "*.example.com"
	pairs    []*keypair.Pair
	keyTypes []x509.PublicKeyAlgorithm // of the pairs, without duplicates
	stamps   string
}

func (t *certificateTable) add(pair *keypair.Pair) {
	t.pairs = append(t.pairs, pair)
	if keyType := pair.Leaf.PublicKeyAlgorithm; !slices.Contains(t.keyTypes, keyType) {
		t.keyTypes = append(t.keyTypes, keyType)
	}

	for _, name := range pair.Names() {
		t.byName[name] = append(t.byName[name], &pair.Certificate)
	}
}

// pairOf returns the table's pair that has the certificate, or nil.
func (t *certificateTable) pairOf(c *tls.Certificate) *keypair.Pair {
	for _, pair := range t.pairs {
		if c == &pair.Certificate {
			return pair
		}
	}
	return nil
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
		return !slices.ContainsFunc(pair.Names(), func(name string) bool {
			return c.find(tables, name, nil) == &pair.Certificate || slices.Contains(c.Alternatives(name), pair)
		})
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
// match to a single-label wildcard. It skips the certificates that the client does not support, and then
// those that are expired or not yet valid, unless that leaves none. If nothing matches, it chooses among all
// files and stored certificates in the same way.
func (c *Certificates) GetCertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	name := strings.TrimSuffix(strings.ToLower(hello.ServerName), ".")
	if found := c.find(c.tables(), name, hello); found != nil {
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

// find returns the certificate for a name, or nil. If hello is nil, the client supports every certificate.
func (c *Certificates) find(
	tables certificateTables, name string, hello *tls.ClientHelloInfo,
) *tls.Certificate {
	var few [4]*tls.Certificate // avoids an allocation in each handshake
	if matches := c.appendMatches(few[:0], tables, name); len(matches) > 0 {
		return choose(matches, hello)
	}
	return chooseFallback(tables.fallbacks(c.stored.Load().consoleHosts), hello)
}

// chooseFallback returns the certificate for a client whose server name is missing or unknown, or nil.
func chooseFallback(fallbacks iter.Seq[*tls.Certificate], hello *tls.ClientHelloInfo) *tls.Certificate {
	var first *tls.Certificate
	for candidate := range fallbacks {
		if validNow(candidate) {
			first = candidate
			break
		}
		first = cmp.Or(first, candidate)
	}
	if first == nil || supports(hello, first) {
		return first
	}

	// A client that cannot use the default certificate should get another one for the same hosts, if possible.
	var same, others []*tls.Certificate
	for candidate := range fallbacks {
		if candidate == first || slices.ContainsFunc(candidate.Leaf.DNSNames,
			func(host string) bool { return hostpattern.Overlaps(first.Leaf.DNSNames, host) }) {
			same = append(same, candidate)
		} else {
			others = append(others, candidate)
		}
	}
	return choose(append(same, others...), hello)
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

// choose returns the first candidate that the client supports and that is valid now. Failing that, it prefers
// a supported candidate to a valid one, because a browser can explain an expired certificate but not a failed
// handshake. It returns nil if there are no candidates.
func choose(candidates []*tls.Certificate, hello *tls.ClientHelloInfo) (best *tls.Certificate) {
	if len(candidates) == 1 {
		return candidates[0]
	}

	const valid, supported = 1, 2
	bestRank := -1
	for _, c := range candidates {
		rank := 0
		if validNow(c) {
			rank += valid
		}
		if supports(hello, c) {
			rank += supported
		}

		if rank == valid+supported {
			return c
		}
		if rank > bestRank {
			best = c
			bestRank = rank
		}
	}
	return best
}

func validNow(c *tls.Certificate) bool {
	now := time.Now()
	return c.Leaf == nil || !now.Before(c.Leaf.NotBefore) && !now.After(c.Leaf.NotAfter)
}

// supports reports whether a client can use a certificate's key. A nil hello supports every key.
func supports(hello *tls.ClientHelloInfo, c *tls.Certificate) bool {
	if hello == nil {
		return true
	}

	// SupportsCertificate would also verify the server name, which no fallback covers.
	unnamed := *hello
	unnamed.ServerName = ""
	return unnamed.SupportsCertificate(c) == nil
}

// appendMatches appends the certificates that cover a name to out, in order of precedence.
func (c *Certificates) appendMatches(
	out []*tls.Certificate, tables certificateTables, name string,
) []*tls.Certificate {
	_, domain, _ := strings.Cut(name, ".")
	names := [...]string{name, "*." + domain}

	for _, t := range tables {
		for _, name := range names {
			out = append(out, t.byName[name]...)
		}
	}
	if c.issued == nil {
		return out
	}

	for _, name := range names {
		if found := c.issued(name); found != nil {
			out = append(out, found)
		}
	}
	return out
}

// Shown returns the certificate that GetCertificate selects for a lowercase name if the client supports every
// key type, or nil. It also returns the certificate's file, which is "secret NAME" for a stored certificate,
// and empty if the mesh obtained the certificate itself.
func (c *Certificates) Shown(name string) (_ *tls.Certificate, file string) {
	tables := c.tables()
	found := c.find(tables, name, nil)
	for _, t := range tables {
		if pair := t.pairOf(found); pair != nil {
			return found, pair.File
		}
	}
	return found, ""
}

// Alternatives returns the files and stored certificates that are served for a lowercase name to clients that
// do not support the key type of [Certificates.Shown]. It omits an expired certificate if the shown one has
// another source, which has replaced it.
func (c *Certificates) Alternatives(name string) (pairs []*keypair.Pair) {
	tables := c.tables()
	matches := c.appendMatches(nil, tables, name)
	shown := choose(matches, nil)
	if shown == nil || shown.Leaf == nil {
		return nil
	}

	for _, t := range tables {
		for _, keyType := range t.keyTypes {
			if keyType == shown.Leaf.PublicKeyAlgorithm {
				continue
			}

			ofType := slices.DeleteFunc(slices.Clone(matches),
				func(c *tls.Certificate) bool { return c.Leaf == nil || c.Leaf.PublicKeyAlgorithm != keyType })
			pair := t.pairOf(choose(ofType, nil))
			if pair != nil && (validNow(&pair.Certificate) || t.pairOf(shown) != nil) {
				pairs = append(pairs, pair)
			}
		}
	}
	return pairs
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

// Files returns the certificates that were last loaded from files. The caller must not modify them.
func (c *Certificates) Files() []*keypair.Pair { return c.table.Load().pairs }
