package login

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Values of the "result" metric label for a callback.
const (
	resultOK             = "ok"
	resultRefused        = "refused"
	resultReauthenticate = "reauthenticate"
	resultBlocked        = "blocked"
	resultFailed         = "failed"
	resultUnavailable    = "provider_unavailable"
)

type metrics struct {
	signIns  *prometheus.CounterVec   // by provider and result
	seconds  *prometheus.HistogramVec // by provider
	handoffs *prometheus.CounterVec   // by result
}

func newMetrics(r prometheus.Registerer) *metrics {
	auto := promauto.With(r)
	return &metrics{
		signIns: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_sign_ins_total",
			Help: "Sign-ins at the sign-in host, by provider and result: ok, reused (the user had a session " +
				"there), refused, blocked, failed, provider_unavailable.",
		}, []string{"provider", "result"}),
		seconds: auto.NewHistogramVec(prometheus.HistogramOpts{
			Name: "iapmesh_sign_in_seconds",
			Help: "Time from the redirect to the identity provider until the session exists. It includes the " +
				"time that the user needs.",
			Buckets: []float64{0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600},
		}, []string{"provider"}),
		handoffs: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_handoffs_total", Help: "Hand-offs of a session from the sign-in host to the host of a " +
				"route, by result.",
		}, []string{"result"}),
	}
}

// retryProviders periodically retries failing providers, so that Failing stays current even if no one signs
// in.
func (l *Login) retryProviders(ctx context.Context) error {
	for range wait.Ticks(ctx, 3*time.Second) {
		if view := l.cfg.Views.Load(); view != nil {
			l.client.Retry(ctx, view)
		}
	}
	return nil
}

// Failing returns the providers whose sign-ins keep failing for a reason that no visitor can cause. The node
// includes them in its status report.
func (l *Login) Failing(view *state.View) (out []*iapmeshv1.FailingProvider) {
	for _, f := range l.client.Failures(view) {
		text := strings.ToValidUTF8(fmt.Sprintf("%.300s", f.Err), "?")
		out = append(out, &iapmeshv1.FailingProvider{Name: f.Provider, Error: text, Since: state.Stamp(f.Since)})
	}
	return out
}

// Diagnose runs the "iapmesh doctor" checks for a provider, without involving a user. hosts lists the
// addresses at which users may reach the sign-in host, and must not be empty. A finding that breaks all
// sign-ins appears in Failing until it is fixed.
func (l *Login) Diagnose(
	ctx context.Context, view *state.View, spec *resource.IdentityProvider, hosts []string,
) []*iapmeshv1.Check {
	return l.client.Diagnose(ctx, view, spec, hosts)
}
