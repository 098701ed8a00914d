package proxy

import (
	"net/http"

	"github.com/iapmesh/iapmesh/node/internal/oauth"
	"github.com/iapmesh/iapmesh/node/session"
)

// An MCP route takes only tokens in headers. Its 401 tells a client where to get one (node/internal/oauth).

// isMCP reports whether the request is for an MCP server.
func (x *exchange) isMCP() bool { return x.req.Route != nil && x.req.Route.MCP != nil }

// verifyToken verifies a user's token. Only one that came in a header can be an access token.
func (x *exchange) verifyToken(token string) (*session.Session, error) {
	if x.program != nil {
		return x.p.cfg.Verifier.VerifyBearer(x.req.View, x.req.Route, token)
	}
	return x.p.cfg.Verifier.Verify(x.req.View, x.req.Route, token)
}

// challengeMCP sets the headers of a 401. Clients in Node.js look like browsers, so all get the same.
func (x *exchange) challengeMCP(h http.Header) {
	h.Set("Www-Authenticate", oauth.Challenge("https://"+x.in.Host, x.req.Path.Clean, x.program != nil))
	if x.reader() != "" {
		h.Add("Access-Control-Expose-Headers", "WWW-Authenticate")
	}
}
