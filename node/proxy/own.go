package proxy

import (
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/clientaddr"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state/sshca"
)

const (
	ownPrefix    = "/.iapmesh/"
	documentPath = assertion.PathDocument
	userPath     = ownPrefix + "user"
	ticketPath   = ownPrefix + "handoff"
)

// serveOwn serves the mesh's own paths on any known host. It accepts a path only if it was sent in canonical
// form.
func (x *exchange) serveOwn() {
	if x.req.Path.Raw != x.req.Path.Clean {
		x.refuse(notFound)
		return
	}

	x.mark(x.w.Header())
	switch x.req.Path.Clean {
	case documentPath:
		x.p.document.ServeHTTP(&x.w, x.in)
	case assertion.PathJWKS:
		x.p.jwks.ServeHTTP(&x.w, x.in)
	case sshca.HostKeyPath:
		x.serveSSHHostKey()
	case userPath:
		x.serveUser()
	case clientaddr.Path:
		x.serveClientAddress()
	default:
		if strings.HasPrefix(x.req.Path.Clean, documentPath+"/") {
			x.refuse(notFound)
			return
		}
		x.p.cfg.SignIn.ServeHTTP(&x.w, x.in)
	}
}

// user is the JSON response of /.iapmesh/user.
type user struct {
	Subject     string    `json:"subject"`
	Email       string    `json:"email,omitempty"`
	Name        string    `json:"name,omitempty"`
	Groups      []string  `json:"groups"` // never null
	Partial     bool      `json:"groups_incomplete,omitempty"`
	Session     string    `json:"sid"`
	AuthTime    time.Time `json:"auth_time,omitzero"`
	Expires     time.Time `json:"expires"`
	KID         string    `json:"kid"` // ID of the key that signed the session
	MintingNode string    `json:"minting_node"`
	Region      string    `json:"region"` // the responding node's region
	Node        string    `json:"node"`   // the responding node
	Revision    string    `json:"revision"`

	ACR    string            `json:"acr,omitempty"` // as in an assertion
	Device *assertion.Device `json:"device,omitempty"`
}

// serveUser responds with the caller's identity as the mesh sees it.
func (x *exchange) serveUser() {
	if x.in.Method != http.MethodGet && x.in.Method != http.MethodHead {
		x.refuse(badMethod)
		return
	}

	s, err := x.identify()
	switch {
	case fault.Is(err, fault.Unavailable):
		x.refuse(keyUnknown)
		return
	case fault.Is(err, fault.Invalid):
		x.refuse(badRequest.because(err))
		return
	case err != nil && x.program != nil:
		x.refuse(tokenInvalid.after(err))
		return
	case err != nil:
		x.invalid = err
		x.refuse(signInNeeded)
		return
	}

	groups := s.Identity.Groups
	if groups == nil {
		groups = []string{}
	}
	x.writeJSON(http.StatusOK, "application/json", user{
		Subject: s.Identity.Subject, Email: s.Identity.Email, Name: s.Identity.Name, Groups: groups, Session: s.ID,
		Partial:  s.Identity.GroupsUnknown || s.Identity.GroupsAmong != "",
		AuthTime: s.Identity.AuthTime, Expires: s.Expires, KID: s.KID, MintingNode: s.MintingNode,
		Region: x.p.cfg.Region, Node: x.p.cfg.Node, Revision: x.req.View.Revision.String(),
		ACR: strings.Join(s.Identity.ACR, " "), Device: assertion.DeviceOf(&s.Identity),
	})
}

// identify returns the session from the cookie or from a user's token in a header. It returns Invalid if the
// request has both.
func (x *exchange) identify() (s *session.Session, err error) {
	token := session.ReadCookie(x.in)
	for _, sent := range session.ReadCredentials(x.in) {
		if session.IsSession(sent.Token, x.req.View.Config.Settings) {
			x.program, token = &sent, sent.Token
			if err := x.onlyProgram(); err != nil {
				return nil, err
			}
		}
	}
	if token == "" {
		return nil, gate.ErrAnonymous
	}

	s, err = x.p.cfg.Verifier.Identify(x.req.View, token)
	if fault.Is(err, fault.Unavailable) {
		view, awaitErr := x.p.cfg.Verifier.Await(x.ctx, x.p.cfg.Views, err)
		if awaitErr != nil {
			return nil, awaitErr
		}
		x.setView(view)
		s, err = x.p.cfg.Verifier.Identify(view, token)
	}

	if err == nil {
		err = s.On(x.req.Host)
	}
	return s, err
}
