// Package receiver connects to the external systems, configured in node.yaml, that receive audit records or
// traces. Files and tokens are read for each request, so renewing them needs no restart. Errors never include
// a URL or a token. Callers decide what to send and when.
package receiver

import (
	"crypto/tls"
	"net/http"
	"net/url"

	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

// TLS configures how a receiver and the node authenticate each other. All files are PEM-encoded.
type TLS struct {
	CAFile   string `yaml:"ca_file"`   // default: the system's CAs
	CertFile string `yaml:"cert_file"` // the node's client certificate; default: none
	KeyFile  string `yaml:"key_file"`
}

// Validate checks the configuration, and attributes any error to the given field path.
func (t *TLS) Validate(field string) error {
	if (t.CertFile == "") != (t.KeyFile == "") {
		return diag.FieldError(field, ": cert_file and key_file must be set together")
	}
	return nil
}

// Config loads the configured files and returns a TLS client configuration.
func (t *TLS) Config() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if t.CAFile != "" {
		pem, err := pemtext.ReadFile(t.CAFile)
		if err != nil {
			return nil, fault.New(fault.Invalid, "ca_file: %w", err)
		}
		config.RootCAs, err = pemtext.Pool(pem)
		if err != nil {
			return nil, fault.New(fault.Invalid, "ca_file %s: %w", t.CAFile, err)
		}
	}

	if t.CertFile != "" {
		cert, err := keypair.Load(t.CertFile, t.KeyFile)
		if err != nil {
			return nil, fault.New(fault.Invalid, "cert_file and key_file: %w", err)
		}
		config.Certificates = []tls.Certificate{cert.Certificate}
	}

	return config, nil
}

// ValidURL checks a receiver's URL, and attributes any error to the given field path.
func ValidURL(field, text string) error {
	switch u, err := url.Parse(text); {
	case err != nil || u.Host == "" || u.User != nil: // The error omits the URL, which may contain a password.
		return diag.FieldError(field, ": must have the form https://HOST/PATH")
	case u.Scheme != "https" && (u.Scheme != "http" || !localhost.Is(u.Hostname())):
		return diag.FieldError(field,
			": must be https unless the receiver is on this machine, so that nothing is sent in clear text")
	}
	return nil
}

// ValidToken checks the reference to a bearer token, and attributes any error to the given field path. An
// empty reference is valid.
func ValidToken(field string, token credential.Credential) error {
	switch {
	case token == credential.Credential{}:
		return nil
	case token.FD != 0:
		return diag.FieldError(field+".fd", ": it can be read only once: use file, env or credential")
	}
	return token.Validate(field)
}

// Transport sends requests to a receiver, with its bearer token if it has one.
type Transport struct {
	Token credential.Credential
	TLS   TLS
}

// Check verifies that the TLS and token files are usable on this machine, without sending a request. field is
// the path of the configuration section that contains token and tls.
func (t Transport) Check(field string) error {
	if _, err := t.TLS.Config(); err != nil {
		return diag.FieldError(field+".tls", ": %w", err)
	}
	// Only a token file can be checked, because environment variables and systemd credentials are visible only
	// to the running service.
	if t.Token.File != "" {
		if _, err := t.Token.Read(); err != nil {
			return diag.FieldError(field+".token", ": %w", err)
		}
	}
	return nil
}

// RoundTrip implements http.RoundTripper. It opens a new connection for each request, so that renewed files
// take effect immediately.
func (t Transport) RoundTrip(r *http.Request) (_ *http.Response, err error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.DisableKeepAlives = true
	if transport.TLSClientConfig, err = t.TLS.Config(); err != nil {
		return nil, err
	}
	if t.Token != (credential.Credential{}) {
		token, err := t.Token.Read()
		if err != nil {
			return nil, err
		}
		r = r.Clone(r.Context())
		r.Header.Set("Authorization", "Bearer "+token)
	}
	return transport.RoundTrip(r)
}

// NoRedirect is a CheckRedirect function that disables redirects, so that a Transport sends its token only to
// the configured host.
func NoRedirect(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
