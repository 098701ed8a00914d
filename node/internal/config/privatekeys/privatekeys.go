// Package privatekeys finds and redacts PEM private keys in the JSON or YAML of a resource. Apply rejects
// such keys, but older releases stored them. Callers decide who may see a key.
package privatekeys

import "github.com/iapmesh/iapmesh/internal/text/lazy"

// Placeholder replaces a hidden key.
const Placeholder = "(a private key that only owners can see)"

// block matches a PEM private key inside a string, even if the END line is missing.
var block = lazy.MustCompile( // read-only
	`-----BEGIN [A-Z0-9 ]*PRIVATE KEY[A-Z ]*-*(?:[^"\\-]|\\.|-[^"\\-])*(?:-----END [A-Z0-9 ]*-----)?`)

// In reports whether the text contains a private key.
func In(text []byte) bool { return block.Match(text) }

// Hide returns text with each private key replaced by Placeholder.
func Hide(text []byte) []byte { return block.Compiled().ReplaceAllLiteral(text, []byte(Placeholder)) }
