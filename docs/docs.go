// Package docs embeds documentation pages for programs that display their text. Its tests check the guides
// against the code.
package docs

import _ "embed"

//go:embed configuration.md
var configuration string

// Configuration returns the contents of configuration.md, which explains every field of node.yaml and
// mesh.yaml.
func Configuration() string { return configuration }
