package proxy

import (
	"errors"
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// findProgram finds and verifies the token with which a non-browser client authenticates: a user's session
// token or a service's token. If there is none, x.program stays nil, the headers are left for the
// application, and the client certificate may identify a service instead. It returns Invalid if the request
// also has a second credential, which makes the caller ambiguous.
func (x *exchange) findProgram() error {
	sent, ofUser := slices.Compact(session.ReadCredentials(x.in)), false
	for i := range sent {
		token := sent[i].Token
		isSession := x.p.cfg.Verifier.Knows(token) || session.IsSession(token, x.req.View.Config.Settings)
		if !isSession && !service.IsKeyToken(token) {
			continue
		}
		if x.program != nil {
			return fault.New(fault.Invalid, "the request has two tokens of the mesh: send one of them")
		}
		x.program, ofUser = &sent[i], isSession
	}

	if x.program != nil {
		if err := x.onlyProgram(); err != nil {
			return err
		}
		if ofUser {
			return x.verify(x.userToken())
		}
		var err error
		x.req.Caller.Session, err = x.p.cfg.Services.ByKey(x.req.View, x.call(), x.program.Token)
		return err
	}

	// Verify each remaining token, because only its signature shows whether it is meant for the mesh.
	for i := range sent {
		s, err := x.p.cfg.Services.Verify(x.ctx, x.req.View, x.call(), sent[i].Token)
		if x.isForApplication(err) {
			continue
		}
		x.program, x.req.Caller.Session = &sent[i], s
		return errors.Join(x.onlyProgram(), err)
	}
	return x.findCertificate()
}

// userToken returns the session token contained in the credential of a user's client.
func (x *exchange) userToken() string {
	if own, ok := x.protocol.(ownCredential); ok {
		return own.token(x.program.Token)
	}
	return x.program.Token
}

// isForApplication reports whether err means that a credential is not meant for the mesh. If err gives a
// reason, it is saved for the error response, because the caller may have meant the credential for the mesh
// after all.
func (x *exchange) isForApplication(err error) bool {
	if !errors.Is(err, service.ErrNotOurs) {
		return false
	}
	if err != service.ErrNotOurs { //nolint:errorlint // the error itself says nothing
		x.invalid = err
	}
	return true
}

// findCertificate identifies a service by its client certificate. A cookie takes precedence, because a client
// may act for a user while its sidecar presents the certificate. The certificate of an ingress or another
// proxy is ignored, because it does not identify the client.
func (x *exchange) findCertificate() error {
	if x.isAuthCheck() || x.req.Caller.Via != nil || x.source.trusted || session.HasCookie(x.in) {
		return nil
	}
	s, err := x.p.cfg.Services.ByCertificate(x.req.View, x.in.TLS)
	if x.isForApplication(err) {
		return nil
	}
	if (err != nil || s.Ending(x.p.cfg.Now())) && x.in.Header.Get("Upgrade") == "" {
		x.w.Header().Set("Connection", "close") // the client can present a new certificate only on a new connection
	}
	x.req.Caller.Session = s
	// Do not relay the request to another region, because only this node has seen the client certificate.
	if err == nil && s != nil {
		x.localOnly = true
		x.pick()
	}
	return err
}

// askForCertificateAnew closes the connection of a non-browser client that presented no certificate, if any
// service may use one. The connection may have been opened before the mesh knew about that service.
func (x *exchange) askForCertificateAnew(h http.Header) {
	if x.in.TLS != nil && len(x.in.TLS.PeerCertificates) == 0 && !x.isAuthCheck() && x.req.Caller.Via == nil &&
		!x.source.trusted && !fromBrowser(x.in) && x.p.cfg.Services.KnowsCertificates(x.req.View) {
		h.Set("Connection", "close")
	}
}

// onlyProgram returns an error if the request has another credential in addition to the client's token. It
// accepts an exact duplicate of the header, which Git LFS sends when it retries a request.
func (x *exchange) onlyProgram() error {
	lines := x.in.Header[x.program.Header]
	conflicting := slices.ContainsFunc(lines, func(line string) bool { return line != lines[0] })
	if conflicting || session.HasCookie(x.in) {
		return fault.New(fault.Invalid, "the request has a token in the %s header, and a second %[1]s header or a "+
			"session cookie: send one of them", x.program.Header)
	}
	return nil
}

// serveProgram serves a request from a non-browser client. If err is not nil, it is the reason why the
// client's token is invalid. An invalid token is refused even on routes that need no sign-in, so that the
// client obtains a new one.
func (x *exchange) serveProgram(err error) {
	var refused *service.RefusedError
	switch {
	case err == nil:
		x.proceed()
	case errors.As(err, &refused):
		x.req.Caller.Session, x.req.Caller.Barred = refused.Session, err
		x.proceed()
	case fault.Is(err, fault.Invalid):
		x.refuse(badRequest.because(err))
	case fault.Is(err, fault.Unavailable):
		x.refuse(keyUnknown.after(err))
	default:
		if x.program != nil && session.IsSession(x.program.Token, x.req.View.Config.Settings) {
			x.refuse(x.forProgram(tokenInvalid).after(err))
			return
		}
		x.refuse(tokenInvalid.because(err)) // a service's operator may have no access to the audit log
	}
}

// call returns the description of the request that node/signin/service needs.
func (x *exchange) call() service.Call { return x.p.gate.Call(&x.req, x.req.Route) }
