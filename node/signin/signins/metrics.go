package signins

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type metrics struct {
	renewals *prometheus.CounterVec
	calls    *prometheus.CounterVec
}

func newMetrics(r prometheus.Registerer) *metrics {
	f := promauto.With(r)
	return &metrics{
		renewals: f.NewCounterVec(prometheus.CounterOpts{Name: "iapmesh_session_renewals_total",
			Help: "Renewals of sessions that this node answered as the leader, by result: ok, unchecked (the " +
				"identity provider did not answer), over, browser (the user's browser has to ask the provider), failed.",
		}, []string{"result"}),
		calls: f.NewCounterVec(prometheus.CounterOpts{Name: "iapmesh_identity_provider_checks_total",
			Help: "Sign-ins that this node asked an identity provider about as the leader, by provider and result: " +
				"yes, no, failed.",
		}, []string{"provider", "result"}),
	}
}

func (m *metrics) renewed(out *iapmeshv1.RenewSessionResponse, err error) {
	result := "ok"
	switch {
	case errors.Is(err, ErrOver):
		result = "over"
	case errors.Is(err, ErrAskBrowser):
		result = "browser"
	case err != nil:
		result = "failed"
	case out.Unchecked:
		result = "unchecked"
	}
	m.renewals.WithLabelValues(result).Inc()
}

func (m *metrics) asked(provider string, err error) {
	result := "yes"
	if fault.Is(err, fault.Unauthenticated) {
		result = "no"
	} else if err != nil {
		result = "failed"
	}
	m.calls.WithLabelValues(provider, result).Inc()
}
