package node

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/keyring"
)

// newNodeMetrics are those of the node as a whole.
func newNodeMetrics(a *assembly) []prometheus.Collector {
	gauge := func(name, help string, value func() float64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value)
	}
	return []prometheus.Collector{
		gauge("iapmesh_view_age_seconds",
			"Upper bound on the age of this node's view of the mesh; -1 if unknown.", func() float64 {
				age, known := a.freshness.Age()
				if !known {
					return -1
				}
				return age.Seconds()
			}),
		gauge("iapmesh_view_revision_index", "Index of the revision that this node serves.",
			func() float64 { return float64(a.source.InForce().Index) }),
		gauge("iapmesh_clock_offset_seconds",
			"How far this node's clock is ahead of the leader's; 0 if that is not known.", func() float64 {
				return a.membership.ClockOffset().Seconds()
			}),
		gauge("iapmesh_certificate_expiry_timestamp_seconds", "When this node's certificate expires.",
			func() float64 {
				return float64(a.cert.Certificate().Leaf.NotAfter.Unix())
			}),
		gauge("iapmesh_configuration_problem",
			"1 while the newest configuration cannot be put in force on this node.", func() float64 {
				if a.source.Problem() != "" {
					return 1
				}
				return 0
			}),
		gauge("iapmesh_restoration_unconfirmed",
			"1 while a restore awaits confirmation, which blocks sign-ins and joins.",
			func() float64 {
				if v := a.source.Load(); v != nil && v.Keyring.Unconfirmed() != nil {
					return 1
				}
				return 0
			}),
		gauge("iapmesh_authorities",
			"Number of certificate authorities in the mesh; the limit is 4.",
			func() float64 {
				if v := a.source.Load(); v != nil {
					return float64(len(v.Keyring.Authorities))
				}
				return 0
			}),
		gauge("iapmesh_provisioning_key_expiry_timestamp_seconds",
			"When the next provisioning key that can still be used expires; 0 if there is none.", a.nextKeyExpiry),
	}
}

func (a *assembly) nextKeyExpiry() float64 {
	v := a.source.Load()
	if v == nil {
		return 0
	}
	var next time.Time
	for _, k := range v.Keyring.Keys {
		if k.State == keyring.KeyActive && (next.IsZero() || k.ExpiresAt.Before(next)) {
			next = k.ExpiresAt
		}
	}
	if next.IsZero() {
		return 0
	}
	return float64(next.Unix())
}
