package upstream_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"sync"
	"testing"
)

// watchedContext calls watched whenever Done is called.
type watchedContext struct {
	context.Context
	watched func()
}

func (c watchedContext) Done() <-chan struct{} {
	c.watched()
	return c.Context.Done()
}

// A connection starts to watch a request's context only after a few milliseconds. These responses stall
// until it does.
func TestStalledResponseIsAbortedWhenRequestContextEnds(t *testing.T) {
	overEachWire(t, testStalledResponseHonorsRequestContext)
}

func testStalledResponseHonorsRequestContext(t *testing.T, w wire) {
	resume := make(chan struct{}, 1)
	s := w.start(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/body" {
			fmt.Fprint(w, "first ")
			w.(http.Flusher).Flush()
		}
		if r.URL.Path != "/" {
			select {
			case <-resume:
			case <-r.Context().Done():
			}
		}
		fmt.Fprint(w, r.RemoteAddr)
	})
	defer s.Close()

	g := w.group(t, s.URL)
	get := func(ctx context.Context, path string) (string, error) {
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL+path, nil)
		if err != nil {
			t.Fatal(err)
		}
		res, u, err := g.Do(r, g.Pick())
		if err != nil {
			return "", err
		}
		defer u.Done()
		defer res.Body.Close()
		body, err := io.ReadAll(res.Body)
		return string(body), err
	}

	for path, begin := range map[string]string{"/head": "", "/body": "first "} {
		connection, err := get(t.Context(), "/")
		if err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithCancel(t.Context())
		got, err := get(watchedContext{ctx, sync.OnceFunc(func() { resume <- struct{}{} })}, path)
		if cancel(); err != nil || got != begin+connection {
			t.Errorf("%s resumed after the stall: body %q, error %v; want %q", path, got, err, begin+connection)
		}
		if got, err := get(t.Context(), "/"); err != nil || got != connection {
			t.Errorf("request after %s: connection %q, error %v; want the same connection %q", path, got, err, connection)
		}

		ctx, cancel = context.WithCancel(t.Context())
		if got, err := get(watchedContext{ctx, cancel}, path); err == nil {
			t.Errorf("%s with a canceled context returned %q, want an error", path, got)
		}
	}
}
