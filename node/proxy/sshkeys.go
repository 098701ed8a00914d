package proxy

import (
	"io"
	"net/http"

	"github.com/iapmesh/iapmesh/node/state/sshca"
)

// sshKeys returns the accessor for this node's SSH CAs and host key.
func (p *Proxy) sshKeys() sshca.Keys { return sshca.Keys{Node: p.cfg.Node, Secrets: p.cfg.Secrets} }

// serveSSHHostKey serves the public host key to "iapmesh ssh-config". Proxies never serve the CA keys,
// because a compromised proxy could substitute its own.
func (x *exchange) serveSSHHostKey() {
	if x.in.Method != http.MethodGet && x.in.Method != http.MethodHead {
		x.refuse(badMethod)
		return
	}
	key, err := x.p.sshKeys().HostKey(x.req.View)
	if err != nil {
		x.refuse(notFound)
		return
	}
	x.w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, _ = io.WriteString(&x.w, sshca.Line(key.PublicKey())+"\n") // the client may be gone
}
