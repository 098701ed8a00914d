package expiry

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Use specifies how a node uses the certificates in a file.
type Use int

// The uses of a file.
const (
	Trusted        Use = iota // CAs that the node reads for each connection
	TrustedAtStart            // CAs that the node reads only when it starts
	Client                    // a client certificate and its chain
	Server                    // an entry of tls.certificates
)

// File is a certificate file that is configured in node.yaml.
type File struct {
	Field string // such as store.tls.ca_file
	Path  string
	Use   Use
}

// SecretPrefix precedes the secret's name in the subject of a warning about a secret.
const SecretPrefix = "Secret/"

// secrets decrypts the secrets of a node; seal.Member implements it.
type secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// Local watches the certificates in the files and secrets of one node. It is not safe for concurrent use.
type Local struct {
	NodeID  string
	Files   []File
	Secrets secrets // used only by SecretWarnings

	files   map[string]*tracked // by field
	secrets map[string]*tracked // by name
}

// tracked holds the most recently read content of a file or secret.
type tracked struct {
	raw          []byte // the file, or the encrypted secret
	certificates []*x509.Certificate
	renewed      bool // a renewal was observed, so renewal is probably automatic
}

func (t *tracked) update(raw []byte, next []*x509.Certificate) {
	t.raw = raw
	if len(next) == 0 { // partly written or corrupt; the restart check reports that
		return
	}

	if len(t.certificates) > 0 {
		before, after := slices.MaxFunc(t.certificates, byExpiry), slices.MaxFunc(next, byExpiry)
		t.renewed = t.renewed || after.NotAfter.After(before.NotAfter) ||
			next[0].NotAfter.After(t.certificates[0].NotAfter)
	}
	t.certificates = next
}

// checkChain checks a certificate that the node presents, and its CAs.
func (t *tracked) checkChain(now time.Time) *lapse {
	if len(t.certificates) == 0 {
		return nil
	}
	return cmp.Or(checkLeaf(t.certificates[0], now, t.renewed), checkIssuers(t.certificates, now))
}

// FileWarnings reads the files, and returns a warning for each one that needs attention. hostFiles are the
// files of tls.certificates whose expiry is already reported for a host.
func (l *Local) FileWarnings(now time.Time, hostFiles []string) (out []*iapmeshv1.Warning) {
	for _, f := range l.Files {
		t := l.read(f)
		if len(t.certificates) == 0 {
			continue
		}

		var found *lapse
		switch {
		case f.Use == Trusted || f.Use == TrustedAtStart:
			found = checkBundle(t.certificates, now, t.renewed)
		case f.Use == Server && now.After(t.certificates[0].NotAfter):
			// NodeReport.certificate_problem already reports this file.
		case f.Use == Server && slices.Contains(hostFiles, f.Path):
			found = checkIssuers(t.certificates, now)
		case f.Use == Server: // gets the same notice as a host's certificate
			found = cmp.Or(checkLeaf(t.certificates[0], now, true), checkIssuers(t.certificates, now))
		default:
			found = t.checkChain(now)
		}
		if found == nil {
			continue
		}

		text := fmt.Sprintf("%s (%s): %s", f.Field, f.Path, found.text(now))
		if f.Use == TrustedAtStart {
			text += ". Replace the file, and restart the node"
		}
		out = append(out, &iapmeshv1.Warning{Kind: found.kind(now), Subject: l.NodeID, Text: text})
	}
	return out
}

// read returns the certificates in a file that the node is using. For a file that the node reads only at
// startup, it keeps the first content, because a new file has no effect until a restart.
func (l *Local) read(f File) *tracked {
	if l.files == nil {
		l.files = map[string]*tracked{}
	}
	t := cmp.Or(l.files[f.Field], &tracked{})
	l.files[f.Field] = t
	if f.Use == TrustedAtStart && len(t.certificates) > 0 {
		return t
	}

	text, err := pemtext.ReadFile(f.Path)
	if err == nil && !bytes.Equal(text, t.raw) {
		t.update(text, parsePEM(text))
	}
	return t
}

// SecretWarnings returns warnings about the certificates in secrets that this node presents to peers. Only
// proxies present such certificates.
func (l *Local) SecretWarnings(v *state.View, now time.Time) (out []*iapmeshv1.Warning) {
	purposes, routes := l.secretsInUse(v)
	inUse := map[string]*tracked{}
	for _, name := range slices.Sorted(maps.Keys(purposes)) {
		t := cmp.Or(l.secrets[name], &tracked{})
		if !l.decrypt(v.Keyring, name, t) {
			continue // the proxy warns about a secret that it cannot use
		}
		inUse[name] = t

		found := t.checkChain(now)
		if purposes[name] == servedToUsers && len(t.certificates) > 0 { // the leaf is reported for its hosts
			found = checkIssuers(t.certificates, now)
		}
		if found != nil {
			out = append(out, &iapmeshv1.Warning{Kind: found.kind(now), Subject: SecretPrefix + name,
				Objects: diag.Route.Refs(routes[name]...),
				Text:    fmt.Sprintf("secret %s (%s): %s", name, purposes[name], found.text(now))})
		}
	}

	l.secrets = inUse
	return out
}

// decrypt updates t if the secret has changed, and reports whether the secret can be read.
func (l *Local) decrypt(k *keyring.Snapshot, name string, t *tracked) bool {
	group := k.GroupOfUserSecret(l.NodeID, name)
	stored := k.Secrets[group+"/"+keyring.UserSecret(name)]
	if stored == nil {
		return false
	}
	if bytes.Equal(stored.Ciphertext, t.raw) {
		return true
	}

	value, err := l.Secrets.Open(k, group, keyring.UserSecret(name))
	if err != nil {
		return false
	}
	t.update(stored.Ciphertext, parsePEM(value))
	return true
}

// servedToUsers is the purpose of a stored certificate.
const servedToUsers = "certificates in Settings"

// secretsInUse maps the names of the secrets with certificates to their purposes and their routes.
func (l *Local) secretsInUse(v *state.View) (map[string]string, map[string][]string) {
	self := v.Keyring.Nodes[l.NodeID]
	if self == nil || !self.HasRole(keyring.RoleProxy) {
		return nil, nil
	}

	routes := map[string][]string{}
	for _, r := range v.Config.Routes {
		for _, u := range r.Upstreams {
			if name := u.ClientCertificate.Secret; name != "" && v.Selects(self, r) {
				routes[name] = append(routes[name], r.Name)
			}
		}
	}

	purposes := map[string]string{}
	for _, stored := range storedcert.ServedBy(v, self) {
		purposes[stored.Name] = servedToUsers
	}
	for name, users := range routes {
		routes[name] = slices.Compact(users)
		purposes[name] = "client_certificate of " + health.Routes(routes[name])
	}
	for _, p := range v.Config.Providers {
		if p.UsesSAML() {
			purposes[strings.TrimPrefix(keyring.SecretSAML, keyring.UserSecret(""))] = "the mesh's SAML key"
		}
	}
	return purposes, routes
}
