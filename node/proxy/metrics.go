package proxy

import (
	"crypto/tls"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	requests *prometheus.CounterVec // by route, code and decision
	refused  *prometheus.CounterVec // by code and reason
	seconds  *prometheus.HistogramVec
	decide   prometheus.Histogram
	streams  prometheus.Gauge
	upstream *prometheus.CounterVec // by route and reason
	shed     *prometheus.CounterVec // by route
}

func newMetrics(r prometheus.Registerer) *metrics {
	auto := promauto.With(r)
	return &metrics{
		requests: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_requests_total",
			Help: "Requests answered, by route, status code and decision (allow, deny, or none where nothing was " +
				"decided).",
		}, []string{"route", "code", "decision"}),
		refused: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_requests_refused_total",
			Help: "Requests that the node itself answered with an error, by status code and reason.",
		}, []string{"code", "reason"}),
		seconds: auto.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "iapmesh_request_seconds",
			Help:    "Time from the header of a request to the end of its response, without streams.",
			Buckets: []float64{.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30},
		}, []string{"route"}),
		decide: auto.NewHistogram(prometheus.HistogramOpts{
			Name:    "iapmesh_decide_seconds",
			Help:    "Time to decide about a request.",
			Buckets: []float64{.000002, .000005, .00001, .00002, .00005, .0001, .0005, .001, .01},
		}),
		streams: auto.NewGauge(prometheus.GaugeOpts{
			Name: "iapmesh_open_streams",
			Help: "WebSockets, server-sent events, gRPC streams and TCP connections that are open now.",
		}),
		upstream: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_upstream_errors_total",
			Help: "Requests that an application did not answer, by route and reason.",
		}, []string{"route", "reason"}),
		shed: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_requests_shed_total",
			Help: "Requests that got 503 because too many were waiting for an upstream, by route.",
		}, []string{"route"}),
	}
}

// upstreamHealth is a Prometheus collector that reports the health of each upstream.
type upstreamHealth struct {
	proxy           *Proxy
	desc, answering *prometheus.Desc
}

func newUpstreamHealth(p *Proxy) upstreamHealth {
	return upstreamHealth{p, prometheus.NewDesc("iapmesh_upstream_healthy",
		"1 if this node sends requests to the upstream, 0 while it is left out because it failed.",
		[]string{"route", "upstream"}, nil), prometheus.NewDesc("iapmesh_upstream_answering",
		"1 if the upstream has answered its last request or health check, 0 if it has not or was never tried.",
		[]string{"route", "upstream"}, nil)}
}

func (h upstreamHealth) Describe(ch chan<- *prometheus.Desc) {
	ch <- h.desc
	ch <- h.answering
}

func (h upstreamHealth) Collect(ch chan<- prometheus.Metric) {
	n := h.proxy.plan.Load()
	if n == nil {
		return
	}

	logins := h.proxy.failingLogins()
	for r, rp := range n.routes {
		healthy, answering := map[string]float64{}, map[string]float64{} // a route may list an upstream twice
		for _, u := range rp.upstreams.Upstreams() {
			if u.Gone() { // skip unresponsive nodes, whose number is unbounded
				continue
			}
			healthy[u.Name] = 0
			if u.Healthy() {
				healthy[u.Name] = 1
			}
			if rp.statusOf(u, logins).answering {
				answering[u.Name] = 1
			}
		}
		for name, value := range healthy {
			ch <- prometheus.MustNewConstMetric(h.desc, prometheus.GaugeValue, value, r.Name, name)
			ch <- prometheus.MustNewConstMetric(h.answering, prometheus.GaugeValue, answering[name], r.Name, name)
		}
	}
}

// hostCertificates is a Prometheus collector that reports when the certificates presented to users expire.
type hostCertificates struct {
	plan         *atomic.Pointer[plan]
	certificates Certificate
	expiry       *prometheus.Desc
	lifetime     *prometheus.Desc
}

func newHostCertificates(p *atomic.Pointer[plan], c Certificate) hostCertificates {
	return hostCertificates{plan: p, certificates: c,
		expiry: prometheus.NewDesc("iapmesh_host_certificate_expiry_timestamp_seconds",
			"When the certificate expires that users of a host get from this node.", []string{"host"}, nil),
		lifetime: prometheus.NewDesc("iapmesh_host_certificate_lifetime_seconds",
			"Total validity period of the certificate that this node serves for a host.", []string{"host"}, nil),
	}
}

func (h hostCertificates) Describe(ch chan<- *prometheus.Desc) {
	ch <- h.expiry
	ch <- h.lifetime
}

func (h hostCertificates) Collect(ch chan<- prometheus.Metric) {
	n := h.plan.Load()
	if n == nil {
		return
	}
	hosts := slices.Clone(n.signIn)
	for _, r := range n.view.Config.Routes {
		hosts = append(hosts, r.Hosts...)
	}
	slices.Sort(hosts)
	for _, host := range slices.Compact(hosts) { // several routes may share a host
		if c, err := h.certificates.GetCertificate(&tls.ClientHelloInfo{ServerName: host}); err == nil {
			expiry, lifetime := c.Leaf.NotAfter, c.Leaf.NotAfter.Sub(c.Leaf.NotBefore)
			ch <- prometheus.MustNewConstMetric(h.expiry, prometheus.GaugeValue, float64(expiry.Unix()), host)
			ch <- prometheus.MustNewConstMetric(h.lifetime, prometheus.GaugeValue, lifetime.Seconds(), host)
		}
	}
}

// done updates the metrics for a finished request.
func (m *metrics) done(x *exchange, status int, elapsed time.Duration) {
	if x.route == nil {
		m.requests.WithLabelValues("", strconv.Itoa(status), "none").Inc()
		return
	}
	if status == 200 && x.permit != nil {
		x.route.usual.Inc()
	} else {
		m.requests.WithLabelValues(x.req.Route.Name, strconv.Itoa(status), x.decision()).Inc()
	}
	if x.permit != nil && x.req.Stream {
		m.streams.Dec()
	} else {
		x.route.seconds.Observe(elapsed.Seconds())
	}
}

// rateSeconds is the length of the window over which RPS is averaged.
const rateSeconds = 10

// meter counts requests in one-second buckets. It is lock-free, so it may lose a count at a second boundary.
type meter struct {
	seconds [16]struct{ second, count atomic.Int64 }
}

func (m *meter) add(now time.Time) {
	second := now.Unix()
	s := &m.seconds[second&15]
	if at := s.second.Load(); at != second && s.second.CompareAndSwap(at, second) {
		s.count.Store(0)
	}
	s.count.Add(1)
}

// rate returns the mean number of requests per second over the last rateSeconds complete seconds.
func (m *meter) rate(now time.Time) float64 {
	var sum int64
	for i := range m.seconds {
		s := &m.seconds[i]
		if age := now.Unix() - s.second.Load(); age >= 1 && age <= rateSeconds {
			sum += s.count.Load()
		}
	}
	return float64(sum) / rateSeconds
}
