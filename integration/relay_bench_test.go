package integration_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// BenchmarkRelayed compares requests to one site through two proxies: one has a direct connection to the
// site, and the other uses the first as a relay. It reports the CPU time of the whole process, minus the
// CPU time of the client and the application. The budget is a ratio of 1.5.
func BenchmarkRelayed(b *testing.B) {
	const rounds = 10
	m := startRelayed(b, 0)
	m.relays = append(m.relays, m.AddNode("near", "proxy"))
	app := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "hello") })
	plain, secure := httptest.NewServer(app), m.Serve(app)
	defer plain.Close()
	m.Apply(m.Configuration() + routeInto("plant", "plant-app", plain.URL))

	m.cutHomeFromSite()
	near, ana := m.relays[0], m.home.SignIn("ana@example.com")
	near.EventuallyServes(ana)
	targets := []struct {
		client *http.Client
		url    string
	}{
		{clientAt(ana, secure.Listener.Addr().String()), secure.URL},
		{clientAt(ana, near.Config().Listen.Proxy), near.URL(nodetest.EchoHost, "/plant-app")},
		{clientAt(ana, m.home.Config().Listen.Proxy), m.home.URL(nodetest.EchoHost, "/plant-app")},
	}

	cpu := func() float64 {
		var u syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
		return float64(u.Utime.Nano()+u.Stime.Nano()) / 1000
	}

	for name, users := range map[string]int{"users=1": 1, "users=32": 32} {
		b.Run(name, func(b *testing.B) {
			each, spent := max(b.N/users, 1), make([][]float64, len(targets))
			for range rounds + 1 { // the first round only establishes the connections
				for i, way := range targets {
					before := cpu()
					var running sync.WaitGroup
					for range users {
						running.Go(func() {
							for range each {
								res, err := way.client.Get(way.url)
								if err != nil || res.StatusCode != http.StatusOK {
									b.Errorf("GET %s: got response %v and error %v, want 200", way.url, res, err)
									return
								}
								_, _ = io.Copy(io.Discard, res.Body)
								res.Body.Close()
							}
						})
					}
					running.Wait()
					spent[i] = append(spent[i], (cpu()-before)/float64(each*users))
				}
			}
			median := func(i int) float64 { return slices.Sorted(slices.Values(spent[i][1:]))[rounds/2] }
			direct, relayed := median(1)-median(0), median(2)-median(0)
			b.ReportMetric(direct, "direct-cpu-µs")
			b.ReportMetric(relayed, "relayed-cpu-µs")
			b.ReportMetric(relayed/direct, "relayed/direct")
		})
	}

	if !isRelaying(near) {
		b.Error("the relay has no relayed connection, so the benchmark did not measure relaying")
	}
}
