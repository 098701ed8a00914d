package control

import (
	"bytes"
	"context"
	"net/http"
	"runtime/debug"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ServeProvider implements MeshService. The handler must authenticate the request, because the proxy that
// forwards it could have forged it.
func (m *MeshServer) ServeProvider(
	ctx context.Context, req *iapmeshv1.ServeProviderRequest,
) (*iapmeshv1.ServeProviderResponse, error) {
	if _, err := m.callingProxy(ctx); err != nil {
		return nil, err
	}
	r, err := http.NewRequestWithContext(ctx, req.Method, req.Uri, bytes.NewReader(req.Body))
	if err != nil {
		return nil, fault.New(fault.Invalid, "identity provider request: %w", err)
	}
	for name, value := range req.Header {
		r.Header.Set(name, value)
	}
	w := &responseBuffer{header: http.Header{}}
	m.serve(w, r)
	w.WriteHeader(http.StatusOK) // no effect if the handler has set a status
	return w.resp, nil
}

// serve calls the Providers handler and recovers from panics. Otherwise, the provider would retry the request
// and crash one leader after another.
func (m *MeshServer) serve(w *responseBuffer, r *http.Request) {
	defer func() {
		if why := recover(); why != nil {
			m.Controller.Logger.ErrorContext(r.Context(), "panic while handling a request from an identity "+
				"provider",
				"path", r.URL.Path, "panic", why, "stack", string(debug.Stack()))
			w.resp = nil
			w.WriteHeader(http.StatusInternalServerError)
		}
	}()
	m.Providers.ServeHTTP(w, r)
}

// responseBuffer is an http.ResponseWriter that buffers the response in memory.
type responseBuffer struct {
	header http.Header
	resp   *iapmeshv1.ServeProviderResponse // nil until the status is known
}

func (w *responseBuffer) Header() http.Header { return w.header }

func (w *responseBuffer) WriteHeader(status int) {
	if w.resp != nil {
		return
	}
	w.resp = &iapmeshv1.ServeProviderResponse{Header: map[string]string{},
		Status: uint32(status)}
	for name := range w.header {
		w.resp.Header[name] = w.header.Get(name)
	}
}

func (w *responseBuffer) Write(b []byte) (int, error) {
	w.WriteHeader(http.StatusOK)
	w.resp.Body = append(w.resp.Body, b...)
	return len(b), nil
}
