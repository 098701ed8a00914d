// Package app provides the sample applications behind a development mesh. The echo application shows the
// request that it receives, and the billing application shows how to use the caller's identity.
//
// The applications trust only the mesh's assertion, and only after verifying its signature, issuer, audience
// and validity period against the mesh's JWKS. They ignore other identity headers. Each is a plain HTTP
// handler that the caller must serve.
package app

import (
	"cmp"
	"encoding/json"
	"log/slog"
	"net/http"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/internal/fallback"
)

// AssertionHeader carries the mesh's assertion to the application.
const AssertionHeader = client.AssertionHeader

// RegionHeader is the default of Config.RegionHeader.
const RegionHeader = "X-Iapmesh-Region"

// Config configures an application and the assertions that it trusts.
type Config struct {
	Name string // display name; "echo" or "billing" if empty
	// JWKS lists the URLs of equally trusted key sets, normally each region's /.well-known/iapmesh/jwks.json.
	JWKS         []string
	Issuer       string       // expected issuer of assertions
	Audience     string       // expected audience of assertions, as set by the route
	Client       *http.Client // fetches JWKS
	Region       string       // optional region of this instance, shown in responses
	RegionHeader string       // request header that names the proxy's region
	// Origins lists patterns for the hosts whose pages may open a WebSocket, in addition to *.localhost and the
	// application's own host.
	Origins []string
	Logger  *slog.Logger
}

func (c Config) withDefaults(name string) Config {
	c.Name = cmp.Or(c.Name, name)
	c.RegionHeader = cmp.Or(c.RegionHeader, RegionHeader)
	fallback.Logger(&c.Logger)
	return c
}

// Caller is the result of verifying a request's assertion.
type Caller struct {
	Verified bool    `json:"verified"`
	Reason   string  `json:"reason,omitempty"` // why verification failed
	Claims   *Claims `json:"claims,omitempty"` // set only if Verified
}

func writeJSON(w http.ResponseWriter, status int, v any) {
	body, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		http.Error(w, "encode response: "+err.Error(), http.StatusInternalServerError)
		return
	}
	h := w.Header()
	h.Set("Content-Type", "application/json")
	if _, ok := v.(problem); ok {
		h.Set("Content-Type", "application/problem+json")
	}
	h.Set("Cache-Control", "no-store")
	h.Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	_, _ = w.Write(append(body, '\n')) // fails only if the client has disconnected
}
