package login

import (
	"context"
	"log/slog"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/internal/idpevents"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

// This file is what the leader needs of identity providers. idpclient and idpevents do the work.

// Check asks an identity provider whether users can sign in there, and returns what stands in the way, as
// sentences for an administrator. hosts are those at which users may reach the sign-in host, with their
// ports. It changes nothing, and takes as long as ctx.
func Check(ctx context.Context, spec *resource.IdentityProvider, hosts []string) []string {
	return append(idpclient.Check(ctx, spec, hosts, ""), idpevents.Check(ctx, spec, "")...)
}

// CheckClient is Check for an OpenID Connect client alone. It also tries the client secret, unless that is
// empty.
func CheckClient(ctx context.Context, spec *resource.IdentityProvider, hosts []string, secret string) []string {
	return idpclient.Check(ctx, spec, hosts, secret)
}

// Refresher asks identity providers whether a sign-in still holds. The leader has one.
type Refresher struct{ client *idpclient.Client }

var _ signins.Provider = (*Refresher)(nil)

// NewRefresher makes a Refresher.
func NewRefresher(secrets secrets, logger *slog.Logger, now func() time.Time) *Refresher {
	return &Refresher{idpclient.New(secrets, logger, now)}
}

// Check is the function Check, and also tries the secrets that the mesh sends.
func (r *Refresher) Check(
	ctx context.Context, view *state.View, spec *resource.IdentityProvider, hosts []string,
) []string {
	secret, _ := r.client.OpenSecret(view, spec.OIDC.ClientSecret) // apply itself warns of a missing one
	polling, _ := r.client.OpenSecret(view, idpevents.PollSecret(spec.SharedSignals))
	return append(idpclient.Check(ctx, spec, hosts, secret), idpevents.Check(ctx, spec, polling)...)
}

// Refresh implements signins.Provider.
func (r *Refresher) Refresh(
	ctx context.Context, view *state.View, subject, refreshToken string,
) (signins.Answer, error) {
	return r.client.Refresh(ctx, view, subject, refreshToken)
}

// Revoke implements signins.Provider.
func (r *Refresher) Revoke(ctx context.Context, view *state.View, subject, refreshToken string) error {
	return r.client.Revoke(ctx, view, subject, refreshToken)
}

// sessionEnder ends the sessions of the users whom a provider names; signins.SignIns is one.
type sessionEnder interface {
	EndSessions(ctx context.Context, provider string, who signins.Who, reason string) error
	// Users returns the users who are signed in and have one of these names at the provider.
	Users(ctx context.Context, provider string, names ...string) ([]string, error)
}

// ReportsConfig configures Reports. Fields are required unless their comment says otherwise.
type ReportsConfig struct {
	Refresher  *Refresher // has the providers and their secrets
	Views      views
	SignIns    sessionEnder
	Logger     *slog.Logger
	Registerer prometheus.Registerer // nil: no metrics
	Now        func() time.Time
	Leading    func() bool // whether this node leads
	// EndLateSignIns is signins.SignIns.EndLateSignIns. If it is nil, only known sign-ins end.
	EndLateSignIns func(ctx context.Context, provider string, names ...string) error
}

// Reports handles the reports of identity providers: that a user signed out there, or that an account was
// disabled. The leader handles them; proxies forward them to it.
type Reports struct {
	ReportsConfig
	events *idpevents.Reports
}

// NewReports makes Reports.
func NewReports(cfg ReportsConfig) *Reports {
	return &Reports{cfg, idpevents.New(idpevents.Config{Client: cfg.Refresher.client, Views: cfg.Views,
		SignIns: cfg.SignIns, Logger: cfg.Logger, Registerer: cfg.Registerer, Now: cfg.Now, Leading: cfg.Leading,
		EndLateSignIns: cfg.EndLateSignIns})}
}

// Handle adds the paths of Reports, below /<provider>/.
func (rs *Reports) Handle(mux *http.ServeMux) { rs.events.Handle(mux) }

// Run polls the transmitters that have an endpoint_url for events while this node leads, until ctx ends.
func (rs *Reports) Run(ctx context.Context) error { return rs.events.Run(ctx) }
