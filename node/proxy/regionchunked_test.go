package proxy_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestChunkedRequestClosesClientConnectionButNotRelayConnection(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	node := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return mesh.dial(ctx, "us")
	}}
	defer node.CloseIdleConnections()

	closes := func(over http.RoundTripper, r *http.Request, status int) bool {
		t.Helper()
		r.Body, r.ContentLength = io.NopCloser(strings.NewReader("twelve bytes")), -1
		r.Header.Set("X-Iapmesh-Relay", strings.Repeat("0a", 16)+" 192.0.2.1:5")
		res, err := over.RoundTrip(r)
		if err != nil || res.StatusCode != status {
			t.Fatalf("got response %v and error %v, want status %v", res, err, status)
		}
		res.Body.Close()
		return res.Close
	}

	if closes(node, httptest.NewRequest(http.MethodPost, "http://prefix.example.com/outside/", nil), http.StatusOK) {
		t.Error("a chunked request closed the connection from another proxy, want it kept open")
	}
	if !closes(node, httptest.NewRequest(http.MethodPost, "http://unknown.example.com/", nil), http.StatusNotFound) {
		t.Error("a refused chunked request kept the connection open, want it closed instead of waiting for the rest of the body")
	}
	if !closes(mesh.server.Client().Transport, mesh.request(http.MethodPost, "prefix.example.com", "/outside/", nil), http.StatusOK) {
		t.Error("a chunked request kept the user's connection open, want it closed")
	}
}
