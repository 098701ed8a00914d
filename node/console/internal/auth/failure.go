package auth

import (
	"cmp"
	"encoding/hex"
	"errors"
	"net/http"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// refuseSignIn refuses a request from an unknown user that has not passed a rate limit. Anyone can send any
// number of these, so they are not audited, and the logger drops repeated lines.
func (h *Handler) refuseSignIn(r *web.Request, err error, returnTo string) {
	m, status := h.explainRefusal(r, identity.Identity{}, err, returnTo)
	logAnonymousFailure(r, m.Request, err)
	m.Write(r.Writer, status, "sign_in_failed")
}

// refuseCallback refuses a callback that has passed the rate limit. Each refusal is logged and audited with
// the request ID that the page shows. who and a are zero if the user or the attempt is unknown.
func (h *Handler) refuseCallback(r *web.Request, who identity.Identity, err error, a attempt) {
	if refusal, ok := errors.AsType[*idpclient.Refusal](err); ok {
		who.Subject = refusal.Subject
	}
	m, status := h.explainRefusal(r, who, err, a.Return)

	record := signInRecord(r, who, audit.Deny)
	record.RequestID, record.Status, record.Reason = m.Request, status, err.Error()
	record.Detail[diag.DetailCause] = diag.RefusalCause(status, err)
	if errors.Is(err, errBlocked) {
		record.Detail[diag.DetailCause] = diag.CauseBlocked
	}
	if who.Subject == "" {
		logAnonymousFailure(r, m.Request, err)

		// Unauthenticated clients must not be able to create admin records, and only proxies may write sign-in
		// records.
		record.Kind = audit.KindRefusals
		record.Refusals = &audit.Span{Count: 1, Reason: record.Reason, From: record.Time, To: record.Time}
		if provider := a.Question.Attempt.Provider; provider != "" {
			record.Detail["provider"] = provider
		}
	}
	r.Refusals.Record(r.SourceIP(), record)

	m.Write(r.Writer, status, "sign_in_failed")
}

func logAnonymousFailure(r *web.Request, requestID string, err error) {
	r.Logger.InfoContext(r.Context(), "a sign-in at the console failed", "request_id", requestID,
		"source", r.SourceIP(), "error", err)
}

// explainRefusal counts a failed sign-in in the metrics, and returns a page that tells the user only what
// they need to know. The page has a new request ID, and its retry button returns to the URL in returnTo.
func (h *Handler) explainRefusal(
	r *web.Request, who identity.Identity, err error, returnTo string,
) (m page.Message, status int) {
	returnTo = cmp.Or(returnTo, "/")
	m = page.Message{Title: "You were not signed in", Request: hex.EncodeToString(derive.Random(16)),
		Text: []string{"The sign-in expired, was already completed, or was refused by the " +
			"identity provider."},
		Button: page.Link{Text: "Sign in again", URL: signInURL(r, returnTo, "", false)},
		Ask:    "If you need help, ask", Contact: "an owner of the mesh"}

	status, result := http.StatusForbidden, "failed"
	refusal, byProvider := errors.AsType[*idpclient.Refusal](err)
	switch u, isUnmet := errors.AsType[*requirementError](err); {
	case isUnmet:
		result, m.Title, m.Text = "refused", u.title, []string{u.advice}
	case byProvider && refusal.Reason == idpclient.OversizedToken:
		result, m.Text = "refused", []string{refusal.Advice()}
	case fault.Is(err, fault.Unavailable):
		status, m.Title = http.StatusServiceUnavailable, "You cannot sign in at the moment"
		m.Text = []string{"Try again in a minute. A stored profile works without the identity provider."}
		if r.View.Keyring.Closed() != nil {
			m.Text = []string{"The mesh was restored. An owner must first confirm the restore with a stored profile."}
		}
	case byProvider:
		// Offer a link to choose another account. Otherwise the provider could remember the wrong account, and
		// every retry would be refused.
		m.Text = []string{refusal.Advice()}
		m.Links = []page.Link{{Text: "Use another account", URL: signInURL(r, returnTo, "", true)}}
	case errors.Is(err, login.ErrReauthenticate):
		result = "refused"
		m.Text = []string{login.ReauthenticationText(who.Provider(), err)}
	case errors.Is(err, errOnlyEditor):
		result, m.Title = "refused", "Zone editors cannot use the console"
		m.Text = []string{"You are signed in as " + cmp.Or(who.Email, who.Subject) + ". You can edit the routes " +
			"of " + zonesText(r, who) + " with the CLI or Terraform.",
			"To begin, run: iapmesh admin login " + shell.Quote(r.Host)}
		m.Button = page.Link{Text: "Use another account", URL: signInURL(r, returnTo, "", true)}
	case who.Subject != "":
		result, m.Title = "refused", "You do not have access to the console"
		m.Text = []string{"You are signed in as " + cmp.Or(who.Email, who.Subject) +
			". This account has no role here, or is blocked."}
		if who.UnverifiedEmail != "" {
			m.Text = append(m.Text, "Your identity provider has not verified your email address, so the "+
				"address cannot give you a role.")
		}
		m.Button = page.Link{Text: "Use another account", URL: signInURL(r, returnTo, "", true)}
		if missing, ok := errors.AsType[*missingGroupsError](err); ok {
			m.Text = append(m.Text, missing.advice)
		}
	}

	h.signIns.WithLabelValues(result).Inc()
	offerToCancelCLI(&m, returnTo)
	return m, status
}
