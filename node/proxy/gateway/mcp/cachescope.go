package mcp

import (
	"bytes"
	"io"
)

// A server marks a result as "public" if it would return it to every caller. Behind the mesh, the route's
// rules determine who may receive it, so caches must not share it (MCP 2026-07-28, server/utilities/caching).

const (
	cacheScopeKey = "cacheScope"
	privateScope  = `"private"`
)

// mayBeCached reports whether the call's result can have a cacheScope. It is true for unknown methods,
// because an extension can add cacheable ones.
func (c *Call) mayBeCached() bool {
	return c.ID != nil && c.Tool != "" && c.Method != callTool && c.Method != listen && !c.Accompanies
}

// privateBody wraps a response body, and rewrites the cacheScope of each result to "private". It changes
// nothing else. Unlike filter, it does not buffer messages, so a resource can have any size.
type privateBody struct {
	io.ReadCloser
	scanner scanner

	atScope  bool // the next token starts the value of cacheScope
	dropping bool // the server's original value is being skipped
	out      bytes.Buffer
	err      error
}

func (r *privateBody) Read(p []byte) (int, error) {
	for r.out.Len() == 0 && r.err == nil && len(p) > 0 {
		var n int
		n, r.err = r.ReadCloser.Read(p)
		r.rewrite(p[:n])
	}

	if r.out.Len() == 0 {
		return 0, r.err
	}
	return r.out.Read(p)
}

// rewrite appends the next bytes of the response to r.out.
func (r *privateBody) rewrite(in []byte) {
	for len(in) > 0 {
		if r.dropping {
			r.scanner.nextToken(in[:1])
			in, r.dropping = in[1:], r.scanner.json.inString
			continue
		}

		i := r.scanner.nextToken(in)
		r.out.Write(in[:i])
		if i == len(in) {
			return
		}

		token := in[i]
		r.dropping = r.atScope && token == '"'
		if r.dropping {
			r.out.WriteString(privateScope)
		} else {
			r.out.WriteByte(token)
		}
		in, r.atScope = in[i+1:], token == ':' && r.scanner.json.atResultKey(cacheScopeKey)
	}
}
