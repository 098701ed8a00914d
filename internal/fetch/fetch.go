// Package fetch gets documents over HTTPS from identity providers and from the platforms of services. They
// may be slow, broken or hostile: every answer has a limit in size and time, and redirects are not followed,
// because the configuration and discovery documents say where a document is.
package fetch

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	maxAnswer = 1 << 20 // bytes
	timeout   = 15 * time.Second
)

// NewClient makes a client that trusts the CAs of a PEM text; if it is empty, those of the system. patience
// is by how much a server may take longer than usual.
func NewClient(ca string, patience time.Duration) (*http.Client, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if ca != "" {
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM([]byte(ca)) {
			return nil, fault.New(fault.Invalid, "ca: no PEM certificate found")
		}
	}
	return &http.Client{
		Timeout: timeout + patience,
		CheckRedirect: func(*http.Request, []*http.Request) error {
			return errors.New("redirects are not followed")
		},
		Transport: capped{&http.Transport{
			Proxy:                  http.ProxyFromEnvironment,
			DialContext:            (&net.Dialer{Timeout: 5*time.Second + patience}).DialContext,
			TLSClientConfig:        config,
			TLSHandshakeTimeout:    5*time.Second + patience,
			ResponseHeaderTimeout:  10*time.Second + patience,
			MaxResponseHeaderBytes: 64 << 10,
			MaxIdleConnsPerHost:    32,
			IdleConnTimeout:        30 * time.Second,
			ForceAttemptHTTP2:      true,
		}},
	}, nil
}

// ForBackground returns a copy of a client of NewClient for many concurrent requests that no user waits for.
// The copy has its own connections, and waits for each response until the timeout.
func ForBackground(client *http.Client, timeout time.Duration) *http.Client {
	transport := client.Transport.(capped).Clone()
	transport.ResponseHeaderTimeout = timeout
	transport.MaxIdleConnsPerHost = 512 // as many calls as the leader makes at once
	return &http.Client{Timeout: timeout, CheckRedirect: client.CheckRedirect, Transport: capped{transport}}
}

// capped bounds answers: most libraries read all there is.
type capped struct{ *http.Transport }

func (c capped) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := c.Transport.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	response.Body = &cappedBody{response.Body, maxAnswer}
	return response, nil
}

type cappedBody struct {
	io.ReadCloser
	left int
}

func (b *cappedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if b.left -= n; b.left < 0 {
		return 0, fmt.Errorf("the response is larger than %d bytes", maxAnswer)
	}
	return n, err
}

// Get fetches a document with a client of NewClient. Its errors are Unavailable.
func Get(ctx context.Context, client *http.Client, at string) ([]byte, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, at, http.NoBody)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "%.200q is not a URL", at)
	}
	answer, err := client.Do(r)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "get %.200s: %w", at, WithoutAddress(err))
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return nil, fault.New(fault.Unavailable, "%.200s answers %d", at, answer.StatusCode)
	}
	body, err := io.ReadAll(answer.Body)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "get %.200s: %w", at, err)
	}
	return body, nil
}

// JSON fetches and decodes a JSON document. Its errors are Unavailable.
func JSON(ctx context.Context, client *http.Client, at string, into any) error {
	body, err := Get(ctx, client, at)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(body, into); err != nil {
		return fault.New(fault.Unavailable, "%.200s: not the expected JSON: %w", at, err)
	}
	return nil
}

// HTTPS parses an https URL without a user; nil for any other text.
func HTTPS(s string) *url.URL {
	u, err := url.Parse(s)
	if err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil {
		return nil
	}
	return u
}

// WithoutAddress strips the request's URL off an error: it may carry a code.
func WithoutAddress(err error) error {
	if failed, ok := errors.AsType[*url.Error](err); ok {
		return failed.Err
	}
	return err
}
