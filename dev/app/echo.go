package app

import (
	"io"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/dev/page"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	maxDelay   = time.Minute
	maxPadding = 64 << 20
)

// Echo is the echo application's response, which describes the request that it received.
type Echo struct {
	App        string      `json:"app"`
	Region     string      `json:"region,omitempty"`    // where the application runs
	ServedBy   string      `json:"served_by,omitempty"` // the proxy's region, from the mesh's header
	Method     string      `json:"method"`
	Host       string      `json:"host"`
	Path       string      `json:"path"`        // decoded
	RequestURI string      `json:"request_uri"` // as received, without decoding
	Query      url.Values  `json:"query"`
	Headers    http.Header `json:"headers"`
	Proto      string      `json:"proto"`
	Remote     string      `json:"remote"`
	BodyBytes  int64       `json:"body_bytes"`
	Caller
}

// NewEcho returns an application that responds with the request that it received.
//
//	/        an Echo as JSON, or a page for browsers. ?status=N sets the status, ?delay=D waits first,
//	         and ?bytes=N returns N bytes instead
//	/ws      a WebSocket that echoes each message
//	/sse     server-sent events, every ?interval=D (default 1s), up to ?count=N (default unlimited)
//	/upload  streams the body and returns its size and SHA-256. ?progress=N reports every N bytes,
//	         and ?rate=N reads N bytes per second
//
// All other paths behave like /, but return JSON to browsers too.
func NewEcho(c Config) http.Handler {
	c = c.withDefaults("echo")
	e := &echo{config: c, verifier: NewVerifier(c)}
	return http.HandlerFunc(e.route)
}

// route dispatches a request. It does not use a ServeMux, which would redirect non-canonical paths instead of
// showing what was sent.
func (e *echo) route(w http.ResponseWriter, r *http.Request) {
	get := r.Method == http.MethodGet
	switch {
	case r.URL.Path == "/" && get:
		e.home(w, r)
	case r.URL.Path == "/ws" && get:
		e.webSocket(w, r)
	case r.URL.Path == "/sse" && get:
		e.events(w, r)
	case r.URL.Path == "/upload" && get:
		e.uploadForm(w, r)
	case r.URL.Path == "/upload" && (r.Method == http.MethodPost || r.Method == http.MethodPut):
		e.upload(w, r)
	default:
		e.echo(w, r)
	}
}

type echo struct {
	config   Config
	verifier *Verifier
}

func (e *echo) describe(r *http.Request) Echo {
	return Echo{
		App: e.config.Name, Region: e.config.Region, ServedBy: r.Header.Get(e.config.RegionHeader),
		Method: r.Method, Host: r.Host, Path: r.URL.Path, RequestURI: r.RequestURI, Query: r.URL.Query(),
		Headers: r.Header, Proto: r.Proto, Remote: r.RemoteAddr, Caller: e.verifier.Caller(r),
	}
}

func (e *echo) echo(w http.ResponseWriter, r *http.Request) {
	answer := e.describe(r)
	n, err := io.Copy(io.Discard, r.Body)
	if err != nil {
		http.Error(w, "read body: "+err.Error(), http.StatusBadRequest)
		return
	}
	answer.BodyBytes = n

	query := r.URL.Query()
	status, err := number(query, "status", http.StatusOK, 599)
	if err == nil && status < http.StatusOK {
		err = fault.New(fault.Invalid, "status=%d: must be 200 to 599", status)
	}
	delay, delayErr := duration(query, "delay", 0, maxDelay)
	padding, paddingErr := number(query, "bytes", -1, maxPadding)
	for _, err := range []error{err, delayErr, paddingErr} {
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
	}

	if delay > 0 {
		if wait.Sleep(r.Context(), delay) != nil {
			return
		}
	}

	if padding >= 0 {
		w.Header().Set("Content-Type", "application/octet-stream")
		w.Header().Set("Content-Length", strconv.Itoa(padding))
		w.WriteHeader(status)
		_, _ = io.CopyN(w, zeros{}, int64(padding)) // fails only if the client has disconnected
		return
	}
	writeJSON(w, status, answer)
}

func (e *echo) home(w http.ResponseWriter, r *http.Request) {
	if !page.Wanted(r) || r.URL.RawQuery != "" {
		e.echo(w, r)
		return
	}
	homeTemplate.Write(w, http.StatusOK, e.describe(r))
}

// zeros is an endless reader of zero bytes.
type zeros struct{}

func (zeros) Read(p []byte) (int, error) {
	clear(p)
	return len(p), nil
}

// number parses an integer query parameter between 0 and limit. It returns defaultValue if the parameter is
// not set.
func number(q url.Values, name string, defaultValue, limit int) (int, error) {
	if !q.Has(name) {
		return defaultValue, nil
	}
	n, err := strconv.Atoi(q.Get(name))
	if err != nil || n < 0 || n > limit {
		return 0, fault.New(fault.Invalid, "%s=%.40q: must be 0 to %d", name, q.Get(name), limit)
	}
	return n, nil
}

// duration parses a duration query parameter between 0 and limit. It returns defaultValue if the parameter
// is not set.
func duration(q url.Values, name string, defaultValue, limit time.Duration) (time.Duration, error) {
	if !q.Has(name) {
		return defaultValue, nil
	}
	d, err := time.ParseDuration(q.Get(name))
	if err != nil || d < 0 || d > limit {
		return 0, fault.New(fault.Invalid, "%s=%.40q: must be 0s to %s", name, q.Get(name), limit)
	}
	return d, nil
}
