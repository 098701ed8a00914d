// Package keypair loads a certificate and its private key from PEM files. Its errors identify the faulty file
// and the problem, and never contain key material.
package keypair

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// Pair is a certificate chain and its private key. Leaf is always set.
type Pair struct {
	tls.Certificate
	File   string // path of the certificate file, or the source that was passed to Parse
	Chain  Chain
	damage string
}

// Load reads a certificate chain and its private key. All errors have kind Invalid.
func Load(certFile, keyFile string) (Pair, error) {
	text, err := usertext.ReadFile(certFile)
	if err != nil {
		return Pair{}, fault.New(fault.Invalid, "certificate %s: %w", certFile, err)
	}
	return parse(certFile, text, keyFile, func() ([]byte, error) { return usertext.ReadFile(keyFile) })
}

// Parse reads a certificate chain and its private key from one PEM text. The source, such as "secret apps",
// takes the place of the file in errors and in the result. All errors have kind Invalid.
func Parse(source string, text []byte) (Pair, error) {
	// cat joins two blocks on one line if the first file has no final newline.
	text = bytes.ReplaceAll(text, []byte("----------BEGIN "), []byte("-----\n-----BEGIN "))

	if keys, _ := decode(text, "PRIVATE KEY"); len(keys) > 1 {
		return Pair{}, fault.New(fault.Invalid, "%s contains %d private keys: store each certificate separately, "+
			"with its own key", source, len(keys))
	}

	pair, err := parse("in "+source, text, "in "+source, func() ([]byte, error) { return text, nil })
	pair.File = source
	return pair, err
}

func parse(certFile string, text []byte, keyFile string, readKey func() ([]byte, error)) (Pair, error) {
	chain, err := decode(text, "CERTIFICATE")
	if err != nil {
		return Pair{}, fault.New(fault.Invalid, "certificate %s: %w", certFile, err)
	}
	leaf, err := x509.ParseCertificate(chain[0].Bytes)
	if err != nil {
		return Pair{}, fault.New(fault.Invalid, "certificate %s: %w", certFile, err)
	}

	keyText, err := readKey()
	if err != nil {
		return Pair{}, fault.New(fault.Invalid, "key %s: %w", keyFile, err)
	}
	keys, err := decode(keyText, "PRIVATE KEY")
	if err != nil {
		return Pair{}, fault.New(fault.Invalid, "key %s: %w", keyFile, err)
	}
	if keys[0].Type == "ENCRYPTED PRIVATE KEY" || keys[0].Headers["DEK-Info"] != "" {
		return Pair{}, fault.New(fault.Invalid, "key %s: it is encrypted: remove its password with "+
			"\"openssl pkey -in FILE -out NEW_FILE\"", keyFile)
	}

	key := encode(keys[:1])
	pair, err := tls.X509KeyPair(encode(chain), key)
	if err == nil {
		pair.Leaf = leaf
		return Pair{Certificate: pair, File: certFile, Chain: parseChain(leaf, pair.Certificate[1:]),
			damage: Unreadable(text)}, nil
	}

	for i := 1; i < len(chain); i++ {
		if _, err := tls.X509KeyPair(encode(chain[i:i+1]), key); err == nil {
			return Pair{}, fault.New(fault.Invalid, "certificate %s: the order is wrong: the key belongs to "+
				"certificate %d in the file: put that certificate first, followed by its CAs", certFile, i+1)
		}
	}

	if why := Unreadable(text); why != "" {
		return Pair{}, fault.New(fault.Invalid, "certificate %s: %s", certFile, why)
	}
	return Pair{}, fault.New(fault.Invalid, "key %s, for certificate %s: %w", keyFile, certFile, err)
}

// Names returns the certificate's DNS names in lower case, followed by its IP addresses.
func (p *Pair) Names() (names []string) {
	for _, name := range p.Leaf.DNSNames {
		names = append(names, strings.ToLower(name))
	}
	for _, ip := range p.Leaf.IPAddresses {
		names = append(names, ip.String())
	}
	return names
}

// Problem returns the reason why clients may reject the certificate at time now, or "" if there is none.
func (p *Pair) Problem(now time.Time) string {
	if why := validityProblem(p.Leaf, now); why != "" {
		return "it " + why
	}
	return cmp.Or(p.damage, p.Chain.SignerProblem(now))
}

const pemBegin = "-----BEGIN CERTIFICATE-----"

// Unreadable explains why a certificate in PEM data would be skipped, or returns "" if none would be. Go's
// PEM decoder silently skips malformed blocks.
func Unreadable(text []byte) string {
	parts := strings.Split(string(text), pemBegin)
	for i := 1; i < len(parts); i++ {
		before := parts[i-1][strings.LastIndex(parts[i-1], "\n")+1:] // text before the marker on the same line
		var why string
		switch block, _ := pem.Decode([]byte(pemBegin + parts[i])); {
		case strings.HasPrefix(strings.TrimSpace(before), "#"): // commented out
			continue
		case strings.Contains(before, "\uFEFF"):
			why = "remove the byte order mark (BOM) before it"
		case before != "":
			why = pemBegin + " must be at the start of a line"
		case block == nil || block.Type != "CERTIFICATE":
			why = "it is incomplete or damaged"
		default:
			continue
		}
		return fmt.Sprintf("certificate %d cannot be read: %s", i, why)
	}
	return ""
}

// decode returns the PEM blocks whose type ends with kind. It returns an error if there is no such block.
func decode(text []byte, kind string) (blocks []*pem.Block, err error) {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if strings.HasSuffix(block.Type, kind) && (kind != "CERTIFICATE" || block.Type == kind) {
			blocks = append(blocks, block)
		}
	}

	why := "no complete " + kind + " PEM block found"
	switch {
	case len(blocks) > 0:
		return blocks, nil
	case !utf8.Valid(text):
		why = "it is binary, such as DER or PFX (PKCS #12): convert it to PEM"
	case kind == "CERTIFICATE":
		why = cmp.Or(Unreadable(text), why)
	}
	return nil, fault.New(fault.Invalid, "%s", why)
}

func encode(blocks []*pem.Block) (text []byte) {
	for _, b := range blocks {
		text = append(text, pem.EncodeToMemory(b)...)
	}
	return text
}
