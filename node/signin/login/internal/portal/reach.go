package portal

import (
	"cmp"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/routetext"
	requesttarget "github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/policy"
)

// handler evaluates routes for the user of one request.
type handler struct {
	*web.Request
	token   string
	base    policy.Request // what the user's requests to all routes have in common
	askable []string       // the groups that the user could still request, as temporary/NAME
}

func newHandler(req *web.Request, who identity.Identity) *handler {
	age, known := req.Age()
	if !known {
		age = -1
	}

	h := &handler{Request: req, token: session.ReadCookie(req.HTTP), base: policy.Request{
		Principal: who, SourceIP: req.ClientIP(req.HTTP, req.View), Region: req.Region, Now: req.Now(),
		KeyringAge: age,
	}}
	if req.Forwarding != nil {
		h.base.Forwarding = req.Forwarding(req.HTTP, req.View)
	}
	h.base.Principal.Temporary = req.View.Memberships(&who, h.base.Now).Groups()

	for name := range req.View.Config.TemporaryGroups {
		group := identity.TemporaryPrefix + name
		if req.View.Config.MayAsk(&who, name) && !slices.Contains(h.base.Principal.Temporary, group) {
			h.askable = append(h.askable, group)
		}
	}
	return h
}

// access returns how the user can use an application that has a host.
func (h *handler) access(a application) (all []loginapi.Access) {
	if !h.acceptsSession(a) {
		return nil
	}

	// A gateway authorizes the connection before it learns the account.
	conditions := h.conditions(a, h.requestOf(a), h.askableAt(a))
	if len(conditions) > 0 && a.Gateway() != "" {
		return h.logins(a, []serverClass{{host: a.at.Host}}, h.rulesOf(a))
	}

	for _, condition := range conditions {
		access := loginapi.Access{Condition: condition}
		if c := routetext.Connect(a.Route, a.at.Host); c != nil {
			access.Commands = []string{c.Command}
		}
		all = append(all, access)
	}
	slices.SortStableFunc(all, h.compareAccess)
	return all
}

// acceptsSession reports whether the user's session is valid at an application. A route that does not accept
// the user's identity provider may still serve the user anonymously.
func (h *handler) acceptsSession(a application) bool {
	_, err := h.Verifier.Verify(h.View, a.Route, h.token)
	return err == nil || errors.As(err, new(*session.ProviderError))
}

// askableAt returns the groups in h.askable that an application's policies mention.
func (h *handler) askableAt(a application) []string {
	return h.View.Config.Policy.Matched(a.Name, h.askable)
}

// requestOf returns the first request that the user would send to an application, for policy evaluation.
func (h *handler) requestOf(a application) policy.Request {
	r := h.base
	r.Method, r.Host = http.MethodGet, a.at.Host
	if a.TCPPort() != "" {
		r.Method = http.MethodConnect
	} else if a.MCP != nil { // an MCP client's first request is a POST that names no tool
		r.Method = http.MethodPost
	}
	return r
}

// asMember returns r as sent by a member of a temporary group, which has the form temporary/NAME.
func asMember(r policy.Request, group string) policy.Request {
	r.Principal.Temporary = append(slices.Clip(r.Principal.Temporary), group)
	return r
}

// conditions returns the conditions under which the user may send r, each of which is enough. It tries the
// temporary groups only if the user has no access without them.
func (h *handler) conditions(a application, r policy.Request, groups []string) (all []loginapi.Condition) {
	if c, ok := h.withinReach(a, r); ok {
		return []loginapi.Condition{c}
	}

	for _, group := range groups {
		if c, ok := h.withinReach(a, asMember(r, group)); ok {
			c.Request = strings.TrimPrefix(group, identity.TemporaryPrefix)
			all = append(all, c)
		}
	}
	return all
}

// withinReach reports whether the user may send r, either immediately or after the returned step-up.
func (h *handler) withinReach(a application, r policy.Request) (c loginapi.Condition, ok bool) {
	if h.allows(a, r) {
		return c, true
	}
	if !a.Takes(r.Principal.Provider()) {
		return c, false
	}

	stepUps := h.stepUps(a, r)
	if len(stepUps) == 0 {
		return c, false
	}
	c.StepUp = stepUps[0].String()
	c.StepUpCommand = h.loginCommand() + " --step-up " + shell.Quote(c.StepUp)
	return c, true
}

func (h *handler) loginCommand() string {
	return shell.Join("iapmesh", "login", h.Settings.SignInHost+h.Port)
}

// compareAccess puts the access that takes the least effort first, and emergency access last.
func (h *handler) compareAccess(a, b loginapi.Access) int {
	rank := func(c loginapi.Access) int {
		if c.Request != "" && h.View.Config.TemporaryGroups[c.Request].SelfApproval {
			return 1
		}
		return 0
	}
	return cmp.Or(rank(a)-rank(b), strings.Compare(a.Request, b.Request), strings.Compare(a.StepUp, b.StepUp))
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

// RequiredStepUps returns the step-ups after which a session could open a route at an address. It returns
// nothing if the session already can, or if no step-up would help.
func RequiredStepUps(
	r *web.Request, route *resource.Route, at web.Target, s *session.Session,
) []identity.StepUp {
	h := newHandler(r, s.Identity)
	a := h.application(route, at)
	first := h.requestOf(a)
	if h.allows(a, first) {
		return nil
	}
	return h.stepUps(a, first)
}
