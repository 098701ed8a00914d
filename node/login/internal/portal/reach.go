package portal

import (
	"errors"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/identity"
	requesttarget "github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/policy"
)

// mayOpen reports whether the user could access an application if they were also in the temporary groups
// listed in extraGroups. Access that needs a step-up counts, because the application's own page offers the
// step-up.
func (h *handler) mayOpen(a application, s *session.Session, token string, extraGroups ...string) bool {
	_, err := h.Verifier.Verify(h.View, a.Route, token)
	return (err == nil || errors.As(err, new(*session.ProviderError))) && h.withinReach(a, s, extraGroups...)
}

// requestOf returns the first request that the user would send to an application, for policy evaluation.
func (h *handler) requestOf(a application, s *session.Session, extraGroups ...string) policy.Request {
	age, known := h.Age()
	if !known {
		age = -1
	}
	r := policy.Request{
		Principal: s.Identity, Method: http.MethodGet, Host: a.at.Host,
		SourceIP: h.ClientIP(h.HTTP, h.View), Region: h.Region, Now: h.Now(), KeyringAge: age,
	}
	if h.Forwarding != nil {
		r.Forwarding = h.Forwarding(h.HTTP, h.View)
	}
	r.Principal.Temporary = append(h.View.Memberships(&s.Identity, r.Now).Groups(), extraGroups...)
	if a.TCPPort() != "" {
		r.Method = http.MethodConnect
	} else if a.MCP != nil { // an MCP client's first request is a POST that names no tool
		r.Method = http.MethodPost
	}
	return r
}

func (h *handler) allows(a application, r policy.Request) bool {
	got, err := requesttarget.Predict(h.View.Config, r, a.at.URI, h.View.HasProxy)
	return err == nil && (got.Allow || got.Stale) && got.Route == a.Route
}

// stepUps returns the step-ups after which the user would be allowed to send r to an application.
func (h *handler) stepUps(a application, r policy.Request) []identity.StepUp {
	return h.View.Config.StepUps(a.Route, r.Principal, r.Now, func(after identity.Identity) bool {
		r.Principal = after
		return h.allows(a, r)
	})
}

// withinReach reports whether the user may open an application, either immediately or after a step-up.
func (h *handler) withinReach(a application, s *session.Session, extraGroups ...string) bool {
	r := h.requestOf(a, s, extraGroups...)
	return h.allows(a, r) || a.Takes(s.Identity.Provider()) && len(h.stepUps(a, r)) > 0
}

// RequiredStepUps returns the step-ups after which a session could open a route at an address. It returns
// nothing if the session already can, or if no step-up would help.
func RequiredStepUps(
	r *web.Request, route *resource.Route, at web.Target, s *session.Session,
) []identity.StepUp {
	h := &handler{r}
	a := h.application(route, at)
	first := h.requestOf(a, s)
	if h.allows(a, first) {
		return nil
	}
	return h.stepUps(a, first)
}
