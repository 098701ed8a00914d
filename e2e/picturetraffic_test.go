package e2e_test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// pictureTrafficTime is how long traffic flows before the overview's screenshot is taken. The charts have
// one bar per minute.
const pictureTrafficTime = 3 * time.Minute

// generateTraffic adds sample applications, and sends requests through every region until the test ends.
func generateTraffic(m *harness.DevMesh) {
	type target struct{ host, path string }
	targets := []target{{m.Hosts.Billing, "/"}} // refuses everyone but bob

	var routes []string
	for _, app := range []struct {
		name, title string
		weight      int
		latency     time.Duration
		errorRate   float64
	}{
		{"wiki", "Wiki", 16, 10 * time.Millisecond, 0},
		{"dashboards", "Dashboards", 11, 40 * time.Millisecond, 0.002},
		{"git", "Git", 8, 20 * time.Millisecond, 0},
		{"tickets", "Tickets", 5, 30 * time.Millisecond, 0.005},
		{"reports", "Reports", 3, 90 * time.Millisecond, 0.03},
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			<-time.After(rand.N(app.latency))
			if strings.HasSuffix(r.URL.Path, "/search") && rand.Float64() < app.errorRate {
				w.WriteHeader(http.StatusInternalServerError)
			}
		}))
		m.T.Cleanup(server.Close)

		routes = append(routes, fmt.Sprintf(`{kind: Route, name: %s, title: %s, path: /%[1]s, hosts: [%[3]s],
 upstreams: [{url: %q}], identity_providers: [dev], allow: [{authenticated: true}]}`,
			app.name, app.title, m.Hosts.Echo, server.URL))
		for range app.weight {
			targets = append(targets, target{m.Hosts.Echo, "/" + app.name + "/search"})
		}
	}

	file := filepath.Join(m.Dir, "traffic.yaml")
	harness.WriteFile(m.T, file, strings.Join(routes, "\n---\n"))
	m.Run("apply", "-f", file, "--wait")

	var senders sync.WaitGroup
	m.T.Cleanup(senders.Wait)
	for _, name := range []string{"ana", "bob", "mallory"} {
		person := m.Person(name)
		person.SignsIn(m.In("eu-west"), m.Hosts.Echo)
		person.SignsIn(m.In("eu-west"), m.Hosts.Billing)

		for i, region := range m.Regions {
			senders.Go(func() {
				for {
					select {
					case <-m.T.Context().Done():
						return
					case <-time.After(rand.N(time.Duration(i+1) * 200 * time.Millisecond)):
						to := targets[rand.N(len(targets))]
						_, _ = person.Tries(m.In(region.Name), to.host, to.path) // errors are expected, because the test stops a region
					}
				}
			})
		}
	}
}
