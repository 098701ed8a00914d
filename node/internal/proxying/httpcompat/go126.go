//go:build !go1.27

package httpcompat

import "net/http"

// ConfigureServer does nothing, because Go 1.26 already has the intended defaults.
func ConfigureServer(*http.Server) {}
