package proxy_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
)

func TestStoppingNodeEndsMCPCalls(t *testing.T) {
	t.Parallel()
	const (
		events  = "text/event-stream"
		result  = `{"jsonrpc":"2.0","id":7,"result":{}}`
		unknown = "The proxy stopped before the call finished: The server may have carried it out."
		cut     = ""
	)
	call := rpc("tools/call", `{"name":"search"}`)
	cases := map[string]struct{ message, revision, contentType, first, want string }{
		"finishes in time":  {call, "2026-07-28", events, ": wait\n\n", result},
		"stream":            {call, "2026-07-28", events, "id: 1\ndata: {\"met", unknown},
		"stream with ids":   {call, "2026-07-28", events, "id: 1\ndata: \n\n", unknown},
		"no response":       {call, "2026-07-28", "", "", unknown},
		"only headers":      {call, "2026-07-28", "application/json", "", unknown},
		"older without ids": {call, "2025-11-25", events, ": wait\n\n", unknown},
		"older with ids":    {call, "2025-11-25", events, "id: 1\ndata: \n\n", cut},
		"subscription":      {rpc("subscriptions/listen", "{}"), "2026-07-28", events, ": wait\n\n", cut},
	}

	arrived, stopping := make(chan struct{}, len(cases)), make(chan struct{})
	server := func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		if r.Header.Get("Accept-Encoding") != "" {
			t.Error("the request to the server has Accept-Encoding, want none, because the proxy cannot append an error to a compressed response")
		}
		c := cases[r.Header.Get("X-Case")]
		if c.contentType != "" {
			w.Header().Set("Content-Type", c.contentType)
			fmt.Fprint(w, c.first)
			w.(http.Flusher).Flush()
		}
		arrived <- struct{}{}

		if c.want != result {
			<-r.Context().Done()
			return
		}
		<-stopping
		fmt.Fprintf(w, "data: %s\n\n", result)
	}
	mesh := newTestMesh(t, options{routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", "{url: http://APP}"),
		app: http.HandlerFunc(server)})
	node := mesh.startStoppable(t)
	token, _ := mesh.signInAs("okta/eng")

	var calls sync.WaitGroup
	client := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	defer client.CloseIdleConnections()
	for name, c := range cases {
		r := mesh.callMCP(token, c.message, "X-Case: "+name, "Mcp-Protocol-Version: "+c.revision)
		r.URL.Scheme, r.URL.Host = "https", node.Addr().String()
		calls.Go(func() {
			res, err := client.RoundTrip(r)
			if err != nil {
				t.Errorf("%s: the call failed before any response: %v", name, err)
				return
			}
			defer res.Body.Close()

			body, err := io.ReadAll(res.Body)
			if res.StatusCode != http.StatusOK || (err != nil) != (c.want == cut) ||
				!strings.Contains(string(body), c.want) {
				t.Errorf("%s: response = %s %q with read error %v, want 200 with %q (a read error if that is empty)",
					name, res.Status, body, err, c.want)
			}
		})
	}

	for range cases {
		<-arrived
	}
	node.beginStop(t, 0)
	close(stopping)
	calls.Wait()
}
