package proxy

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/signin/grace"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// If a route has session affinity, a cookie identifies the upstream that served the browser, so that every
// node sends later requests to the same upstream. Only proxies can read or create the cookie, because its key
// is derived from the hand-off secret. When a revocation or a quarantine replaces that secret, users may be
// sent to a different upstream.
//
// Private nodes have their own secret. They prefix the ciphertext with their region and a dot, so that other
// proxies know where to send the request.

// affinityCipher encrypts the values of affinity cookies.
type affinityCipher struct {
	grace.Cipher
	prefix string // prepended to the ciphertext
}

// affinityCipher returns the cipher for a view, or nil if this node cannot decrypt the secret (yet).
func (p *Proxy) affinityCipher(view *state.View) *affinityCipher {
	group, name, prefix := keyring.GroupProxies, keyring.SecretHandoff, ""
	if n := view.Keyring.Nodes[p.cfg.Node]; n != nil && n.Private {
		group = keyring.AssertionGroup(n.Region, n.RouteSelector)
		name, prefix = keyring.SecretAffinity, n.Region+"."
	}
	keys, err := p.box.Load(p.cfg.Secrets, view.Keyring, group, name)
	if err != nil {
		return nil
	}
	c, err := keys.Cipher("iapmesh/proxy/upstream/v1", grace.Cookie, p.cfg.Now())
	if err != nil {
		return nil
	}
	return &affinityCipher{c, prefix}
}

// sealingNode returns a node of the private region that encrypted text, or nil if there is none. It also
// returns text without the region prefix.
func (x *exchange) sealingNode(text string) (node *upstream.Upstream, rest string) {
	region, rest, found := strings.Cut(text, ".")
	if !found {
		return nil, text
	}
	return x.group().Find(x.ctx, region+" "), rest
}

// affinityCookie returns the name of a route's affinity cookie. The name contains a hash of the route's name,
// because several routes can share a host and users need not see their names.
func affinityCookie(route string) string {
	sum := sha256.Sum256([]byte(route))
	return "upstream_" + hex.EncodeToString(sum[:4])
}

// affinityUpstream returns the upstream identified by the browser's affinity cookie, or nil if there is no
// such upstream or it is unhealthy.
func (x *exchange) affinityUpstream() *upstream.Upstream {
	if x.route.cookie == "" {
		return nil
	}

	x.affinityID = ""
	c, err := x.in.Cookie(session.CookiePrefix + x.route.cookie)
	if err != nil {
		return nil
	}

	node, value := x.sealingNode(c.Value)
	if node != nil {
		return node
	}

	sealed, err := base64.RawURLEncoding.DecodeString(value)
	box := x.p.affinityCipher(x.req.View)
	if err != nil || box == nil {
		return nil
	}

	id, retired, err := box.Decrypt(sealed, nil)
	if err != nil {
		return nil
	}

	// If an older secret encrypted the cookie, leave affinityID empty so that the cookie is reissued with the
	// current secret.
	if retired <= 0 {
		x.affinityID = string(id)
	}
	return x.group().Find(x.ctx, string(id))
}

// setAffinityCookie sets a cookie that identifies the upstream that responded, unless the browser already has
// that cookie.
func (x *exchange) setAffinityCookie(h http.Header) {
	if x.route.cookie == "" || isSharable(h) {
		return
	}
	id := x.group().ID(x.upstream)
	if id == x.affinityID {
		return
	}
	if box := x.p.affinityCipher(x.req.View); box != nil {
		value := box.prefix + base64.RawURLEncoding.EncodeToString(box.Seal(nil, nil, []byte(id), nil))
		h.Add("Set-Cookie", session.NewCookie(x.route.cookie, value).String())
		if len(x.req.Route.FrameOrigins) > 0 {
			session.ForFrames(h)
		}
	}
}
