//go:build go1.27

package httpcompat

import (
	"math"
	"net/http"
)

// ConfigureServer restores the defaults of Go 1.26.
func ConfigureServer(s *http.Server) {
	// MaxHeaderBytes remains the only limit. By default, Go 1.27 also refuses more than 500 header lines.
	s.MaxHeaderValueCount = math.MaxInt32

	// Other proxies multiplex many users on one connection, so one user's Priority header must not delay the
	// others.
	s.DisableClientPriority = true
}
