// Package keypair reads a certificate and its key from PEM files. If they cannot be used, it says which file
// is wrong, and how. No error has any part of a key.
package keypair

import (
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

// Pair is a certificate with its chain and its key. It has a Leaf.
type Pair struct {
	tls.Certificate
	File   string // of the certificate
	damage string
}

// Load reads a certificate with its chain, and its key. Errors: Invalid.
func Load(certFile, keyFile string) (Pair, error) {
	chain, text, err := read(certFile, "CERTIFICATE")
	if err != nil {
		return Pair{}, fault.New(fault.Invalid, "certificate %s: %w", certFile, err)
	}
	leaf, err := x509.ParseCertificate(chain[0].Bytes)
	if err != nil {
		return Pair{}, fault.New(fault.Invalid, "certificate %s: %w", certFile, err)
	}
	keys, _, err := read(keyFile, "PRIVATE KEY")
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
		return Pair{Certificate: pair, File: certFile, damage: Unreadable(text)}, nil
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

// Problem says why clients may refuse the certificate at that time; empty if there is no reason.
func (p *Pair) Problem(now time.Time) string {
	switch {
	case now.After(p.Leaf.NotAfter):
		return "it expired at " + p.Leaf.NotAfter.UTC().Format(time.RFC3339)
	case now.Before(p.Leaf.NotBefore):
		return "it is not valid before " + p.Leaf.NotBefore.UTC().Format(time.RFC3339)
	}
	return p.damage
}

const begin = "-----BEGIN CERTIFICATE-----"

// Unreadable says why a certificate in a PEM text would be left out; empty if none would. Go's readers skip a
// damaged block without an error.
func Unreadable(text []byte) string {
	parts := strings.Split(string(text), begin)
	for i := 1; i < len(parts); i++ {
		before := parts[i-1][strings.LastIndex(parts[i-1], "\n")+1:] // on the same line
		var why string
		switch block, _ := pem.Decode([]byte(begin + parts[i])); {
		case strings.HasPrefix(strings.TrimSpace(before), "#"): // commented out
			continue
		case strings.Contains(before, "\uFEFF"):
			why = "remove the byte order mark (BOM) before it"
		case before != "":
			why = begin + " must be at the start of a line"
		case block == nil || block.Type != "CERTIFICATE":
			why = "it is incomplete or damaged"
		default:
			continue
		}
		return fmt.Sprintf("certificate %d cannot be read: %s", i, why)
	}
	return ""
}

// read returns the blocks whose type ends with kind, at least one, and the whole text.
func read(file, kind string) (blocks []*pem.Block, text []byte, err error) {
	if text, err = usertext.ReadFile(file); err != nil {
		return nil, nil, err
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if strings.HasSuffix(block.Type, kind) && (kind != "CERTIFICATE" || block.Type == kind) {
			blocks = append(blocks, block)
		}
	}
	why := "no complete " + kind + " PEM block found"
	switch {
	case len(blocks) > 0:
		return blocks, text, nil
	case !utf8.Valid(text):
		why = "it is binary, such as DER or PFX (PKCS #12): convert it to PEM"
	case kind == "CERTIFICATE":
		why = cmp.Or(Unreadable(text), why)
	}
	return nil, nil, fault.New(fault.Invalid, "%s", why)
}

func encode(blocks []*pem.Block) (text []byte) {
	for _, b := range blocks {
		text = append(text, pem.EncodeToMemory(b)...)
	}
	return text
}
