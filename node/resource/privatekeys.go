package resource

import "github.com/iapmesh/iapmesh/internal/text/lazy"

// PrivateKeyPlaceholder replaces a hidden key.
const PrivateKeyPlaceholder = "(a private key that only owners can see)"

// privateKeyBlock matches a PEM private key inside a string, even if the END line is missing.
var privateKeyBlock = lazy.MustCompile( // read-only
	`-----BEGIN [A-Z0-9 ]*PRIVATE KEY[A-Z ]*-*(?:[^"\\-]|\\.|-[^"\\-])*(?:-----END [A-Z0-9 ]*-----)?`)

// HasPrivateKey reports whether the JSON or YAML of a resource contains a PEM private key. Apply rejects such
// keys, but older releases stored them.
func HasPrivateKey(text []byte) bool { return privateKeyBlock.Match(text) }

// HidePrivateKeys returns text with each private key replaced by PrivateKeyPlaceholder.
func HidePrivateKeys(text []byte) []byte {
	return privateKeyBlock.Compiled().ReplaceAllLiteral(text, []byte(PrivateKeyPlaceholder))
}
