package main

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func loginOutages() []outage {
	return []outage{
		{name: "a cluster refuses the route's token", route: "echo", failures: 1,
			causes: []string{"upstream_login it refuses the route's credential"}, setUp: refusedToken},
	}
}

// refusedToken makes a Kubernetes cluster refuse the route's token. The repair happens at the cluster, so
// only a probe can detect it.
func refusedToken(s *meshFixture) injectedFault {
	ana := s.home.SignIn("ana@example.com")
	var refuses atomic.Bool
	cluster := s.mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if refuses.Load() || r.Header.Get("Authorization") != "Bearer of-the-mesh" {
			w.WriteHeader(http.StatusUnauthorized)
		}
	}))

	s.setSecret("token", "Bearer of-the-mesh")
	s.mesh.Apply(fmt.Sprintf("{kind: Route, name: echo, hosts: [%s], kubernetes: {}, identity_providers: [dev], "+
		"allow: [{authenticated: true}], upstreams: [{url: %q, ca: %q}], secret_headers: {Authorization: token}}",
		nodetest.EchoHost, cluster.URL, s.mesh.CertPEM()))

	kubectl := ana.Client(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", s.home.Config().Listen.Proxy)
	})
	r, _ := http.NewRequestWithContext(s.t.Context(), http.MethodGet, s.home.URL(nodetest.EchoHost, "/api"), nil)
	for _, c := range kubectl.Jar.Cookies(&url.URL{Scheme: "https", Host: nodetest.EchoHost}) {
		if c.Name == session.CookieName {
			r.Header.Set("Authorization", "Bearer "+c.Value)
		}
	}
	kubectl.Jar = nil

	return injectedFault{
		served: func() bool {
			res, err := kubectl.Do(r)
			return err == nil && res.Body.Close() == nil && res.StatusCode == http.StatusOK
		},
		breaks: func() { refuses.Store(true) },
		repairs: func() {
			refuses.Store(false)
			s.mesh.Drift(12 * time.Second) // advances the clock toward the next probe
		},
	}
}
