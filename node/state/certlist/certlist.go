// Package certlist lists the certificates that proxies present to users, for "iapmesh get certificates". The
// leader reads stored and ACME certificates from the state, and learns about files from the proxies' reports.
// The list holds only public data, and names the proxies whose files are not known.
package certlist

import (
	"cmp"
	"crypto/x509"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// maxListed limits the certificates in a response, in bytes. gRPC clients accept 4 MiB by default.
	maxListed = 3 << 20
	maxIssuer = 100 // bytes

	valid   = iapmeshv1.CertificateState_CERTIFICATE_STATE_VALID
	expired = iapmeshv1.CertificateState_CERTIFICATE_STATE_EXPIRED
	invalid = iapmeshv1.CertificateState_CERTIFICATE_STATE_INVALID
	pending = iapmeshv1.CertificateState_CERTIFICATE_STATE_PENDING
	unknown = iapmeshv1.CertificateState_CERTIFICATE_STATE_UNKNOWN
)

// Mesh is what the leader knows about certificates.
type Mesh struct {
	View    *state.View
	Now     time.Time
	Secrets storedcert.Opener
	// Files returns the certificate files that a proxy reports, or nil if the proxy is not reporting.
	Files func(nodeID string) *iapmeshv1.CertificateFiles

	ACMEHosts    []string             // the hosts for which the leader obtains certificates
	ACMEFailures []*iapmeshv1.Warning // each has a host as its subject
}

// List returns all certificates.
func (m Mesh) List() *iapmeshv1.ListCertificatesResponse {
	out := &iapmeshv1.ListCertificatesResponse{}
	all := slices.Concat(m.stored(), m.acme(), m.files(out))
	slices.SortStableFunc(all, func(a, b *iapmeshv1.Certificate) int {
		return cmp.Or(cmp.Compare(a.Source, b.Source), cmp.Compare(a.Name, b.Name))
	})

	size := 0
	for i, c := range all {
		size += proto.Size(c) + 4 // with the tag and the length
		if size > maxListed {
			out.Omitted = uint32(len(all) - i)
			break
		}
		out.Certificates = append(out.Certificates, c)
	}
	return out
}

func (m Mesh) stored() (out []*iapmeshv1.Certificate) {
	const source = iapmeshv1.CertificateSource_CERTIFICATE_SOURCE_SECRET
	keys, settings := m.View.Keyring, m.View.Config.Settings

	set := map[string]bool{}
	for _, stored := range storedcert.All(keys, settings) {
		c := &iapmeshv1.Certificate{}
		if pair, err := stored.Open(keys, m.Secrets); err != nil {
			c.State = invalid
			c.Problem = err.Error()
		} else {
			c = m.withHosts(&pair)
		}

		c.Name = stored.Name
		c.Source = source
		c.Region, c.RouteSelector = keyring.RegionOfGroup(stored.Secret.RecipientGroup)
		out = append(out, c)
		set[stored.Name] = true
	}

	for _, name := range storedcert.Named(settings) {
		if !set[name] {
			out = append(out, &iapmeshv1.Certificate{Name: name, Source: source, State: pending,
				Problem: "the secret is not set: run \"" + phrase.SetSecret(name) + "\""})
		}
	}
	return out
}

func (m Mesh) acme() (out []*iapmeshv1.Certificate) {
	const source = iapmeshv1.CertificateSource_CERTIFICATE_SOURCE_ACME
	keys := m.View.Keyring

	obtained := map[string]bool{}
	for _, secret := range keys.Secrets {
		host, ok := ACMEHost(secret.Name)
		if !ok {
			continue
		}

		c, err := m.readACME(secret)
		if err != nil {
			c = &iapmeshv1.Certificate{State: invalid, Problem: err.Error(), Hosts: []string{host}}
		}
		c.Name = host
		c.Source = source
		out = append(out, c)
		obtained[host] = true
	}
	// A host has two certificates for a moment after a change of CA.
	slices.SortFunc(out, func(a, b *iapmeshv1.Certificate) int { return cmp.Compare(a.Serial, b.Serial) })

	for _, host := range m.ACMEHosts {
		if !obtained[host] {
			out = append(out, &iapmeshv1.Certificate{Name: host, Source: source, State: pending,
				Hosts: []string{host}})
		}
	}

	failures := map[string]string{}
	for _, w := range m.ACMEFailures {
		failures[w.Subject] = w.Text
	}
	for _, c := range out {
		c.Problem = cmp.Or(failures[c.Name], c.Problem)
	}
	return out
}

// ACMEHost returns the host whose ACME certificate the named secret holds. ok is false for any other secret.
func ACMEHost(secret string) (host string, ok bool) {
	site, ok := strings.CutSuffix(secret, ".crt")
	host = strings.Replace(site[strings.LastIndexByte(site, ':')+1:], "wildcard_", "*", 1)
	return host, ok && strings.HasPrefix(secret, keyring.SecretACME+"certificates:")
}

// readACME describes the chain in a secret. The private key is in another secret, which stays encrypted.
func (m Mesh) readACME(secret *keyring.Secret) (*iapmeshv1.Certificate, error) {
	text, err := m.Secrets.Open(m.View.Keyring, secret.RecipientGroup, secret.Name)
	if err != nil {
		return nil, err
	}
	chain, err := pemtext.Certificates(text)
	if err != nil {
		return nil, err
	}

	pair := keypair.Pair{Chain: keypair.NewChain(chain[0], chain[1:])}
	pair.Leaf = chain[0]
	return m.withHosts(&pair), nil
}

// withHosts is like describe, but also sets the hosts and the state.
func (m Mesh) withHosts(pair *keypair.Pair) *iapmeshv1.Certificate {
	c := describe(pair, m.Now)
	c.Hosts = pair.Names()
	c.State = stateOf(c, m.Now)
	return c
}

// describe returns the public details of a certificate, and its problem at the given time.
func describe(pair *keypair.Pair, now time.Time) *iapmeshv1.Certificate {
	leaf := pair.Leaf
	return &iapmeshv1.Certificate{
		NotBefore: timestamppb.New(leaf.NotBefore), ExpiresAt: timestamppb.New(leaf.NotAfter),
		KeyType: leaf.PublicKeyAlgorithm.String(), Issuer: issuerOf(leaf), Serial: leaf.SerialNumber.Text(16),
		Problem: clip(pair.Problem(now), maxProblem),
	}
}

func issuerOf(leaf *x509.Certificate) string {
	if name := leaf.Issuer.CommonName; name != "" {
		return clip(name, maxIssuer)
	}
	return clip(leaf.Issuer.String(), maxIssuer)
}

// clip limits text, and makes it valid UTF-8, without which a whole report could not be encoded.
func clip(text string, limit int) string { return phrase.Clip(strings.ToValidUTF8(text, "?"), limit) }

func stateOf(c *iapmeshv1.Certificate, now time.Time) iapmeshv1.CertificateState {
	switch {
	case now.After(c.ExpiresAt.AsTime()):
		return expired
	case c.Problem != "" || now.Before(c.NotBefore.AsTime()):
		return invalid
	}
	return valid
}
