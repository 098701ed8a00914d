package login

import (
	"context"
	"log/slog"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/idpevents"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

// This file has the identity provider operations that the leader uses. They are thin wrappers around
// idpclient and idpevents.

// Check tests whether users can sign in with an identity provider, and returns any problems as sentences for
// an administrator. hosts lists the addresses at which users may reach the sign-in host, including ports.
// Check has no side effects, and ctx limits how long it takes.
func Check(ctx context.Context, spec *resource.IdentityProvider, hosts []string) []string {
	return append(idpclient.Check(ctx, spec, hosts, ""), idpevents.Check(ctx, spec, "")...)
}

// CheckClient is like Check, but tests only the OpenID Connect client. It also tests the client secret,
// unless secret is empty.
func CheckClient(ctx context.Context, spec *resource.IdentityProvider, hosts []string, secret string) []string {
	return idpclient.Check(ctx, spec, hosts, secret)
}

// Refresher asks identity providers whether a sign-in is still valid. The leader uses it.
type Refresher struct{ client *idpclient.Client }

var _ signins.Provider = (*Refresher)(nil)

// NewRefresher returns a new Refresher.
func NewRefresher(secrets secrets, logger *slog.Logger, now func() time.Time) *Refresher {
	return &Refresher{idpclient.New(secrets, logger, now)}
}

// Check is like the package-level Check, but also tests the secrets that the mesh sends to the provider.
func (r *Refresher) Check(
	ctx context.Context, view *state.View, spec *resource.IdentityProvider, hosts []string,
) []string {
	secret, _ := r.client.OpenSecret(view, spec.OIDC.ClientSecret) // apply already warns about a missing secret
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

// ReportsConfig configures Reports. Fields are required unless their comment says otherwise.
type ReportsConfig struct {
	Refresher  *Refresher // supplies the providers and their secrets
	Views      views
	SignIns    idpevents.SignIns
	Logger     *slog.Logger
	Registerer prometheus.Registerer // if nil, no metrics are registered
	Now        func() time.Time
	Leading    func() bool // reports whether this node is the leader
}

// Reports handles events from identity providers, such as a user signing out or an account being disabled. It
// runs on the leader, and proxies forward the events to it.
type Reports struct {
	ReportsConfig
	events *idpevents.Reports
}

// NewReports returns a new Reports.
func NewReports(cfg ReportsConfig) *Reports {
	return &Reports{cfg, idpevents.New(idpevents.Config{Client: cfg.Refresher.client, Views: cfg.Views,
		SignIns: cfg.SignIns, Logger: cfg.Logger, Registerer: cfg.Registerer, Now: cfg.Now, Leading: cfg.Leading})}
}

// Handle registers the report endpoints on mux, under /<provider>/.
func (rs *Reports) Handle(mux *http.ServeMux) { rs.events.Handle(mux) }

// Run polls for events from the shared signals transmitters that have an endpoint_url, while this node is the
// leader. It returns when ctx is canceled.
func (rs *Reports) Run(ctx context.Context) error { return rs.events.Run(ctx) }
