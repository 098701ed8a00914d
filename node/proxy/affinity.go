package proxy

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/grace"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// If a route has affinity, a cookie names the upstream that answered the browser. So every node sends the
// next requests there. Only proxies can read or make it: its key is derived from the hand-off secret. When
// a revocation or a quarantine replaces that secret, users may get another upstream.
//
// Private nodes have a secret of their own. They write their region and a dot before what they encrypt, so
// that other proxies know where to send the request.

// affinityCipher encrypts what the cookies say.
type affinityCipher struct {
	grace.Cipher
	prefix string // of what it encrypts
}

// affinityCipher returns the one of a view; nil if this node cannot open the secret, or not yet.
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

// sealedElsewhere returns a node of the private region that has encrypted a text; nil if there is none. The
// rest is the text without a region.
func (x *exchange) sealedElsewhere(text string) (node *upstream.Upstream, rest string) {
	region, rest, found := strings.Cut(text, ".")
	if !found {
		return nil, text
	}
	return x.group().Find(x.ctx, region+" "), rest
}

// affinityCookie names the cookie of a route. Several routes can be on one host, and users need not know what
// they are called.
func affinityCookie(route string) string {
	sum := sha256.Sum256([]byte(route))
	return "upstream_" + hex.EncodeToString(sum[:4])
}

// affinityUpstream returns the upstream that the browser's cookie names; nil if there is none that works.
func (x *exchange) affinityUpstream() *upstream.Upstream {
	if x.route.cookie == "" {
		return nil
	}
	x.affinityID = ""
	c, err := x.in.Cookie(session.CookiePrefix + x.route.cookie)
	if err != nil {
		return nil
	}
	node, value := x.sealedElsewhere(c.Value)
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
	if retired <= 0 { // else the browser gets the cookie anew, with the present secret
		x.affinityID = string(id)
	}
	return x.group().Find(x.ctx, string(id))
}

// setAffinityCookie tells the browser which upstream has answered, if it does not know.
func (x *exchange) setAffinityCookie(h http.Header) {
	if x.route.cookie == "" || isForAll(h) {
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
