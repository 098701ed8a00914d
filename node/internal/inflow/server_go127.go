//go:build go1.27 && !http2legacy

package inflow

import "net/http"

// Configure does nothing, so users' uploads keep a fixed window and are charged for it in advance. From Go
// 1.27, x/net/http2 wraps net/http unless the build tag http2legacy is set, and a connection that is passed to
// ServeConn would miss the server's graceful shutdown.
func Configure(*http.Server) error { return nil }
