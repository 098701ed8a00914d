package main

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func routeOutages() []outage {
	const noSite = "route no proxy can reach the upstreams in region plant: plant-1 "
	return []outage{
		{name: "the only proxy of a site leaves the mesh", route: "echo",
			causes: []string{noSite + "has left the mesh"},
			setUp: func(s *meshFixture) injectedFault {
				plant := s.addSite()
				leaves := func() {
					plant.Stop()
					s.mesh.Eventually("the proxy has left the mesh", func() bool { return plant.Leave(s.t.Context()) == nil })
				}
				return injectedFault{canSignInAt(s.home), leaves, func() {
					s.mesh.AddNodeWith("spare", nodetest.NodeOptions{Region: "plant", DialOut: true})
				}}
			}},
		{name: "the only proxy of a site restarts while a user tries", route: "echo", failures: 1,
			causes: []string{noSite + "is down or unreachable"},
			setUp: func(s *meshFixture) injectedFault {
				plant := s.addSite()
				return injectedFault{canSignInAt(s.home), plant.Stop, plant.Start}
			}},
		{name: "a site cannot connect to any proxy", route: "echo", failures: 1, setUp: unreachedBySite,
			causes: []string{"dial_out node plant-1 cannot connect to ",
				"upstream it dials out, and has no connection to this node"}},
		{name: "an application stops while nobody uses it", route: "quiet", setUp: quietApplication,
			causes: []string{"upstream of route quiet does not answer us-east-1"}},
		{name: "an application answers 503 to all", route: "quiet", failures: 1, setUp: outOfService,
			causes: []string{"upstream its path /quiet/ returns 503 Service Unavailable"}},
		{name: "an application answers 503, and only doctor has asked it", route: "quiet",
			causes: []string{"upstream its path /quiet/ returns 503 Service Unavailable"},
			setUp: func(s *meshFixture) injectedFault {
				fault := outOfService(s)
				return injectedFault{fault.served, func() {
					fault.breaks()
					s.doctorSays(1, "its path /quiet/ returns 503")
				}, fault.repairs}
			}},
		{name: "the URL of an application lacks its TLS", route: "quiet", failures: 1,
			causes: []string{"upstream its port expects TLS"},
			setUp: func(s *meshFixture) injectedFault {
				right := s.mesh.Serve(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).URL
				leadsTo := func(upstream string) func() {
					return func() { s.applyQuiet(upstream) }
				}
				repairs := leadsTo(fmt.Sprintf("url: %q, ca: %q", right, s.mesh.CertPEM()))
				repairs()
				return injectedFault{opensQuiet(s.home), leadsTo("url: " + strings.Replace(right, "https", "http", 1)),
					repairs}
			}},
		{name: "the secret of a header is not set", route: "echo",
			causes: []string{"route secret token for header X-Token"},
			setUp: func(s *meshFixture) injectedFault {
				needs := strings.Replace(s.mesh.Configuration(), "name: echo\n",
					"name: echo\nsecret_headers: {X-Token: token}\n", 1)
				return injectedFault{canSignInAt(s.home), func() { s.mesh.Apply(needs) },
					func() { s.setSecret("token", "value") }}
			}},
	}
}

// addSite puts the applications behind a proxy that dials out.
func (s *meshFixture) addSite() *nodetest.Region {
	plant := s.mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true})
	s.mesh.Apply(strings.ReplaceAll(s.mesh.Configuration(), "upstreams: [{", "upstreams: [{region: plant, "))
	return plant
}

// unreachedBySite cuts a site's connections for user traffic, leaving only those for the state and the
// audit log.
func unreachedBySite(s *meshFixture) injectedFault {
	far := s.mesh.AddNode("us-east", "proxy")
	plant := s.addSite()

	var heals []func()
	cuts := func() {
		for _, r := range s.mesh.Regions() {
			if r != plant {
				heals = append(heals, r.CutSpares())
			}
		}
	}

	return injectedFault{canSignInAt(far), cuts, func() {
		for _, heal := range heals {
			heal()
		}
	}}
}

func quietApplication(s *meshFixture) injectedFault {
	dir, err := os.MkdirTemp("", "app") // the path of t.TempDir is too long for a socket
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { os.RemoveAll(dir) })

	socket := filepath.Join(dir, "socket")
	var server *http.Server
	starts := func() {
		l, err := net.Listen("unix", socket)
		if err != nil {
			s.t.Fatal(err)
		}
		server = &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})}
		go server.Serve(l)
	}

	stops := func() { server.Close() }
	starts()
	s.t.Cleanup(stops)

	far := s.mesh.AddNodeWith("us-east", nodetest.NodeOptions{Probes: true})
	s.applyQuiet("url: 'unix:" + socket + "', region: us-east")
	return injectedFault{opensQuiet(far), stops, starts}
}

// applyQuiet sets the upstream of the public route quiet.
func (s *meshFixture) applyQuiet(upstream string) {
	s.mesh.Apply("{kind: Route, name: quiet, hosts: [" + nodetest.EchoHost + "], path: /quiet, upstreams: [{" +
		upstream + "}], allow: [{anyone: true}]}")
}

func opensQuiet(at *nodetest.Region) func() bool {
	return func() bool { return at.Shows(nodetest.EchoHost, "/quiet") }
}

// outOfService simulates an ingress that responds with 503 because its application is gone.
func outOfService(s *meshFixture) injectedFault {
	var gone atomic.Bool
	ingress := s.mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if gone.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))

	s.applyQuiet(fmt.Sprintf("url: %q, ca: %q", ingress.URL, s.mesh.CertPEM()))
	return injectedFault{opensQuiet(s.home), func() { gone.Store(true) }, func() { gone.Store(false) }}
}
