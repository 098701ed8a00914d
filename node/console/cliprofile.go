package console

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/token/jointoken"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
	"github.com/iapmesh/iapmesh/node/login"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxLoginForm = 2 * keyring.MaxJoinToken
	// loginWithin is shorter than the CLI's default timeout, so that the user learns that there is no leader.
	loginWithin = 8 * time.Second
)

// loginError is a failed CLI login about which administrators may learn more than the client.
type loginError struct {
	error                   // for the client
	who   identity.Identity // zero if the client has proved nothing
	cause string
}

func (e loginError) Unwrap() error { return e.error }

// cliProfile serves adminsession.PathProfile. It ignores cookies: a profile can do more than the console,
// such as saving a snapshot, so a stolen cookie must not be enough.
func (v *visit) cliProfile() {
	console := v.view.Config.Settings.Console
	enabled := console.CommandLine && v.cfg.AdminSessions != nil
	switch {
	case v.r.Method != http.MethodPost:
		writeJSON(v.w, http.StatusOK, adminsession.Options{Enabled: enabled,
			Audience: adminsession.Audience(v.view), RequiresDevice: len(console.Devices) > 0})
		return
	case !enabled:
		v.refuseLogin(adminsession.ErrCommandLineOff)
		return
	case v.view.Keyring.Closed() != nil:
		v.refuseLogin(v.view.Keyring.Closed())
		return
	case !v.sources.Allow(ratelimit.Network(v.source()).String(), v.cfg.Now()):
		v.refuseLogin(fault.New(fault.Unavailable, "too many sign-ins from this address: try again in a minute"))
		return
	}

	req, err := v.authenticateLogin()
	if err != nil {
		v.refuseLogin(err)
		return
	}

	grant, err := v.registerLogin(req)
	if err != nil {
		failure := loginError{err, adminsession.IdentityOf(req.Session), err.Error()}
		if fault.Is(err, fault.Unavailable) { // the cause lists every attempt to reach a control node
			failure.error = fault.New(fault.Unavailable, "no leader accepted the login: try again later, or "+
				"use a stored profile")
		}
		v.refuseLogin(failure)
		return
	}
	writeJSON(v.w, http.StatusOK, grant)
}

// authenticateLogin verifies the code or token in the form.
func (v *visit) authenticateLogin() (req *iapmeshv1.BeginAdminSessionRequest, err error) {
	v.r.Body = http.MaxBytesReader(v.w, v.r.Body, maxLoginForm)
	if v.r.ParseForm() != nil {
		return nil, fault.New(fault.Invalid, "the request is malformed or larger than %d bytes", maxLoginForm)
	}
	form := v.r.PostForm

	der, _ := base64.RawURLEncoding.DecodeString(form.Get(adminsession.ParamCSR)) // then ParseCSR fails
	csr, err := keyring.ParseCSR(der)
	if err != nil {
		return nil, err
	}

	if service := form.Get(adminsession.ParamService); service != "" {
		token := form.Get(adminsession.ParamToken)
		req, err = v.verifyToken(adminsession.TokenLogin{Service: service, Token: token})
	} else {
		key := keyring.AdminID(csr.PublicKey.(ed25519.PublicKey)) // ParseCSR accepts no other key
		req, err = v.verifyCode(form.Get(adminsession.ParamCode), form.Get(login.ParamProof), key)
	}
	if err != nil {
		return nil, err
	}

	req.Csr = der
	if source := v.source(); source.IsValid() {
		req.SourceAddress = source.String()
	}
	return req, nil
}

func (v *visit) verifyCode(code, proof, key string) (*iapmeshv1.BeginAdminSessionRequest, error) {
	var p pendingLogin
	proofSum := sha256.Sum256([]byte(proof))
	switch {
	case open(v.view, typeCode, code, &p) != nil:
		return nil, fault.New(fault.Denied, "the code is not valid: run the command again, and copy the whole code")
	case v.cfg.Now().Unix() >= p.Expires:
		return nil, fault.New(fault.Denied, "the code has expired: run the command again")
	case p.Session.ID != key, p.Proof != nil && !bytes.Equal(p.Proof, proofSum[:]):
		return nil, fault.New(fault.Denied, "the code belongs to another login: run the command again, and open "+
			"the new link")
	}

	session, err := p.Session.record()
	if err != nil {
		return nil, err
	}
	digest := sha256.Sum256([]byte(code))
	session.ProofDigest = digest[:]
	session.ProofExpiresAt = state.Stamp(time.Unix(p.Expires, 0).Add(keyring.Skew))
	return &iapmeshv1.BeginAdminSessionRequest{Session: session}, nil
}

// verifyToken does not tell the client which Services and rules exist, because anyone can get a token from a
// public CI platform.
func (v *visit) verifyToken(l adminsession.TokenLogin) (*iapmeshv1.BeginAdminSessionRequest, error) {
	req, err := v.tokens.Verify(v.r.Context(), v.view, l, v.cfg.Now)
	if err == nil {
		return req, nil
	}

	failure := loginError{cause: err.Error(), error: fault.New(fault.Denied, "the token was refused: the "+
		"Service must have a role, the token must match one of its rules, and its only audience must be %s",
		adminsession.Audience(v.view))}
	refusal, compared := errors.AsType[*jointoken.Refusal](err)
	if !compared {
		return nil, failure
	}

	failure.cause = "the token was refused: " + refusal.Detail
	switch {
	case fault.Is(err, fault.Unavailable):
		failure.error = fault.New(fault.Unavailable, "the console cannot get the public keys of the token's issuer")
	case refusal.Untimely():
		failure.error, failure.cause = err, refusal.Error()+"; "+refusal.Detail
	}
	if refusal.Authentic() {
		failure.who = identity.Service(l.Service, nil)
	}
	return nil, failure
}

// registerLogin has the leader store the session, and returns the client's profile.
func (v *visit) registerLogin(req *iapmeshv1.BeginAdminSessionRequest) (adminsession.Grant, error) {
	ctx, cancel := context.WithTimeout(v.r.Context(), loginWithin)
	defer cancel()

	var view *state.View
	resp, err := v.cfg.AdminSessions.BeginAdminSession(ctx, req)
	if err == nil { // the certificate may come from a CA that this node has not seen yet
		view, err = v.cfg.Views.WaitRevision(ctx, state.RevisionOf(resp.Revision))
	}
	if err != nil {
		return adminsession.Grant{}, err
	}

	s, keys := resp.Session, view.Keyring
	grant := adminsession.Grant{
		Session: s.Id, Subject: s.Subject, Email: s.Email, Role: string(state.AdminRoleOf(s.Role)),
		ExpiresAt: s.ExpiresAt.AsTime(), Revision: view.Revision.String(),
		Mesh: keys.Mesh.ID, TrustDomain: keys.Mesh.TrustDomain,
		Roots: keys.RootsDER(), Certificate: resp.Certificate,
	}
	for _, n := range keys.NodesByRegion() {
		switch {
		case !n.HasRole(keyring.RoleControl):
		case n.Trusted() && n.Addresses.Mesh != "":
			grant.ControlNodes = append(grant.ControlNodes, n.Addresses.Mesh)
		case !n.Trusted() && v.cfg.Now().Before(n.CertExpiresAt.Add(keyring.Skew)):
			grant.RevokedNodes = append(grant.RevokedNodes, n.ID)
		}
	}
	return grant, nil
}

// refuseLogin records a failed CLI login, and responds with a problem document (RFC 9457).
func (v *visit) refuseLogin(err error) {
	id, status := hex.EncodeToString(derive.Random(16)), fault.KindOf(err).HTTPStatus()
	failure, ok := errors.AsType[loginError](err)
	if !ok {
		failure.cause = err.Error()
	}

	if failure.who.Subject == "" { // anyone can cause these, so they must not fill the audit log
		v.cfg.Logger.InfoContext(v.r.Context(), "a CLI login failed", "request_id", id, "source", v.source(),
			"error", failure.cause)
	} else {
		record := v.signInRecord(failure.who, audit.Deny)
		record.RequestID, record.Status, record.Reason = id, status, failure.cause
		record.Detail["action"] = "admin.login"
		v.cfg.Refusals.Record(v.source(), record)
	}

	v.w.Header().Set(page.ResponseHeader, "sign_in_failed")
	v.w.Header().Set("X-Request-Id", id)
	writeJSON(v.w, status, problemDocument{Title: err.Error()})
}

type problemDocument struct {
	Title string `json:"title"`
}

func writeJSON[T adminsession.Options | adminsession.Grant | problemDocument](
	w http.ResponseWriter, status int, body T,
) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body) // it fails only if the client has disconnected
}
