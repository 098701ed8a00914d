package auth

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
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxLoginForm = 2 * keyring.MaxJoinToken
	// loginWithin limits the wait for the leader. It is shorter than the CLI's default timeout, so that the
	// user is told that there is no leader.
	loginWithin = 8 * time.Second
)

// loginError is a failed CLI login whose logged cause can be more detailed than the client's error.
type loginError struct {
	error                   // returned to the client
	who   identity.Identity // zero if the client is unauthenticated
	cause string
}

func (e loginError) Unwrap() error { return e.error }

// cliProfile serves adminsession.PathProfile. It ignores cookies: a profile can do more than the console,
// such as saving a snapshot, so a stolen cookie must not be enough.
func (h *Handler) cliProfile(r *web.Request) {
	console := r.View.Config.Settings.Console
	enabled := console.CommandLine && h.cfg.AdminSessions != nil
	switch {
	case r.Method != http.MethodPost:
		writeJSON(r.Writer, http.StatusOK, adminsession.Options{Enabled: enabled,
			Audience: adminsession.Audience(r.View), RequiresDevice: len(console.Devices) > 0})
		return
	case !enabled:
		refuseLogin(r, adminsession.ErrCommandLineOff)
		return
	case r.View.Keyring.Closed() != nil:
		refuseLogin(r, r.View.Keyring.Closed())
		return
	case !h.sources.Allow(ratelimit.Network(r.SourceIP()).String(), r.Now()):
		refuseLogin(r, fault.New(fault.Unavailable, "too many sign-ins from this address: try again in a minute"))
		return
	}

	req, err := h.authenticateLogin(r)
	if err != nil {
		refuseLogin(r, err)
		return
	}

	grant, err := h.registerLogin(r, req)
	if err != nil {
		failure := loginError{err, adminsession.IdentityOf(req.Session), err.Error()}
		// Show a shorter error, because the original lists every attempt to reach a control node.
		if fault.Is(err, fault.Unavailable) {
			failure.error = fault.New(fault.Unavailable, "no leader accepted the login: try again later, or "+
				"use a stored profile")
		}
		refuseLogin(r, failure)
		return
	}
	writeJSON(r.Writer, http.StatusOK, grant)
}

// authenticateLogin verifies the code or token in the form.
func (h *Handler) authenticateLogin(r *web.Request) (req *iapmeshv1.BeginAdminSessionRequest, err error) {
	r.Body = http.MaxBytesReader(r.Writer, r.Body, maxLoginForm)
	if r.ParseForm() != nil {
		return nil, fault.New(fault.Invalid, "the request is malformed or larger than %d bytes", maxLoginForm)
	}
	form := r.PostForm

	der, _ := base64.RawURLEncoding.DecodeString(form.Get(adminsession.ParamCSR)) // ParseCSR rejects bad input
	csr, err := keyring.ParseCSR(der)
	if err != nil {
		return nil, err
	}

	if service := form.Get(adminsession.ParamService); service != "" {
		token := form.Get(adminsession.ParamToken)
		req, err = h.verifyToken(r, adminsession.TokenLogin{Service: service, Token: token})
	} else {
		key := keyring.AdminID(csr.PublicKey.(ed25519.PublicKey)) // ParseCSR accepts no other key
		req, err = verifyCode(r, form.Get(adminsession.ParamCode), form.Get(login.ParamProof), key)
	}
	if err != nil {
		return nil, err
	}

	req.Csr = der
	req.SourceAddress = r.SourceAddress()
	return req, nil
}

func verifyCode(r *web.Request, code, proof, key string) (*iapmeshv1.BeginAdminSessionRequest, error) {
	var p pendingLogin
	proofSum := sha256.Sum256([]byte(proof))
	switch {
	case session.Open(r.View, session.TypeCode, code, &p) != nil:
		return nil, fault.New(fault.Denied, "the code is not valid: run the command again, and copy the whole code")
	case r.Now().Unix() >= p.Expires:
		return nil, fault.New(fault.Denied, "the code has expired: run the command again")
	case p.Session.ID != key, p.Proof != nil && !bytes.Equal(p.Proof, proofSum[:]):
		return nil, fault.New(fault.Denied, "the code belongs to another login: run the command again, and open "+
			"the new link")
	}

	record, err := p.Session.Proto()
	if err != nil {
		return nil, err
	}
	digest := sha256.Sum256([]byte(code))
	record.ProofDigest = digest[:]
	record.ProofExpiresAt = state.Stamp(time.Unix(p.Expires, 0).Add(keyring.Skew))
	return &iapmeshv1.BeginAdminSessionRequest{Session: record}, nil
}

// verifyToken verifies a Service's login token. Its errors do not reveal which Services and rules exist,
// because anyone can get a token from a public CI platform.
func (h *Handler) verifyToken(
	r *web.Request, l adminsession.TokenLogin,
) (*iapmeshv1.BeginAdminSessionRequest, error) {
	req, err := h.tokens.Verify(r.Context(), r.View, l, r.Now)
	if err == nil {
		return req, nil
	}

	failure := loginError{cause: err.Error(), error: fault.New(fault.Denied, "the token was refused: the "+
		"Service must have a role, the token must match one of its rules, and its only audience must be %s",
		adminsession.Audience(r.View))}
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

// registerLogin asks the leader to store the session, and returns the client's profile.
func (h *Handler) registerLogin(
	r *web.Request, req *iapmeshv1.BeginAdminSessionRequest,
) (adminsession.Grant, error) {
	ctx, cancel := context.WithTimeout(r.Context(), loginWithin)
	defer cancel()

	var view *state.View
	resp, err := h.cfg.AdminSessions.BeginAdminSession(ctx, req)
	// Wait for the view to catch up, because the certificate may come from a CA that this node has not seen
	// yet.
	if err == nil {
		view, err = r.Views.WaitRevision(ctx, state.RevisionOf(resp.Revision))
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
		case !n.Trusted() && r.Now().Before(n.CertExpiresAt.Add(keyring.Skew)):
			grant.RevokedNodes = append(grant.RevokedNodes, n.ID)
		}
	}
	return grant, nil
}

// refuseLogin records a failed CLI login, and responds with a problem document (RFC 9457).
func refuseLogin(r *web.Request, err error) {
	id, status := hex.EncodeToString(derive.Random(16)), fault.KindOf(err).HTTPStatus()
	failure, ok := errors.AsType[loginError](err)
	if !ok {
		failure.cause = err.Error()
	}

	if failure.who.Subject == "" { // anyone can cause these, so they must not fill the audit log
		r.Logger.InfoContext(r.Context(), "a CLI login failed", "request_id", id, "source", r.SourceIP(),
			"error", failure.cause)
	} else {
		record := signInRecord(r, failure.who, audit.Deny)
		record.RequestID, record.Status, record.Reason = id, status, failure.cause
		record.Detail[diag.DetailCause] = diag.RefusalCause(status, nil)
		record.Detail["action"] = "admin.login"
		r.Refusals.Record(r.SourceIP(), record)
	}

	r.Writer.Header().Set(page.ResponseHeader, "sign_in_failed")
	r.Writer.Header().Set("X-Request-Id", id)
	writeJSON(r.Writer, status, problemDocument{Title: err.Error()})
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
	_ = json.NewEncoder(w).Encode(body) // fails only if the client has disconnected
}
