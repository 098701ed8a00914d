package main

import (
	"cmp"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func nodeOutages() []outage {
	return []outage{
		{name: "the only proxy of a region stops", route: "echo", failsOver: true,
			causes: []string{"region_down region us-east is down", "node_down node us-east-1 in us-east is down"},
			setUp: func(s *meshFixture) injectedFault {
				far := s.mesh.AddNode("us-east", "proxy")
				return injectedFault{canSignInAt(far), far.Stop, far.Start}
			}},
		{name: "the only proxy of a region is quarantined", route: "echo", failsOver: true,
			causes: []string{"node_quarantined node us-east-1 in us-east is quarantined"},
			setUp: func(s *meshFixture) injectedFault {
				far := s.mesh.AddNode("us-east", "proxy")
				return injectedFault{canSignInAt(far), far.Quarantine, far.Release}
			}},
		{name: "the clock of a proxy is behind", route: "echo",
			causes: []string{"clock the clock on node us-east-1 is"},
			setUp: func(s *meshFixture) injectedFault {
				far := s.mesh.AddNode("us-east", "proxy")
				const off = 3 * time.Minute
				return injectedFault{canSignInAt(far), func() { far.Drift(-off) }, func() { far.Drift(off) }}
			}},
		{name: "users are sent to a port that is closed", route: "echo", failsOver: true, setUp: closedPort,
			causes: []string{"user_port there is no connection to 127.0.0.1:1"}},
		{name: "a copy of a proxy gets users", route: "echo", causes: []string{"copy node us-east-1 is running twice"},
			setUp: copiedProxy},
		{name: "the only aggregator stops, and a spool fills", route: "echo", failures: 1,
			causes: []string{"audit no aggregator is accepting audit records"}, setUp: fullSpool,
			moreRegions: []string{"us-east", "ap-south"}},
		{name: "a snapshot is restored", route: "echo", causes: []string{"restoration restored under epoch 2"},
			setUp: func(s *meshFixture) injectedFault {
				saved := s.mesh.Save("before")
				return injectedFault{canSignInAt(s.home), func() { s.mesh.Restore(saved) }, func() { s.mesh.Confirm() }}
			}},
	}
}

// closedPort makes a proxy advertise a port where nothing listens. Only doctor checks for that.
func closedPort(s *meshFixture) injectedFault {
	far := s.mesh.AddNode("us-east", "proxy")
	listens := far.Config().Listen.Proxy
	advertises := func(address string) {
		far.Stop()
		far.Configure(func(c *node.Config) { c.Advertise.Proxy = address })
		far.Start()
		far.AwaitReport()
	}

	return injectedFault{
		served: func() bool {
			conn, err := net.Dial("tcp", cmp.Or(far.Config().Advertise.Proxy, listens))
			return err == nil && conn.Close() == nil && canSignInAt(far)()
		},
		breaks: func() {
			advertises("127.0.0.1:1")
			s.doctorSays(1, "finding nodes HTTPS listener of node us-east-1")
		},
		repairs: func() { advertises("") },
	}
}

// copiedProxy starts a clone of a proxy, behind a load balancer that sends the user to the machine that
// started last.
func copiedProxy(s *meshFixture) injectedFault {
	first := s.mesh.AddNode("us-east", "proxy")
	first.Stop()
	second, newest := first.Copy("copy"), first
	first.Start()
	first.AwaitReady()
	first.AwaitReport()

	return injectedFault{
		served: func() bool { return canSignInAt(newest)() },
		breaks: func() {
			newest = second
			second.Start()
		},
		repairs: func() {
			newest = first
			second.Stop()
		},
	}
}

// fullSpool gives the proxy in us-east a small spool, and fills it while the aggregator is stopped.
func fullSpool(s *meshFixture) injectedFault {
	s.mesh.Apply(s.mesh.Configuration() + "---\n{kind: Route, name: open, hosts: [" + nodetest.EchoHost +
		"], path: /open, answer: {status: 200}, identity_providers: [dev], allow: [{anyone: true}]}")

	far := s.mesh.In("us-east")
	far.Stop()
	far.Configure(func(c *node.Config) { c.Audit = node.Audit{SegmentBytes: 300 << 10, MaxBytes: 600 << 10} })
	far.Start()
	far.AwaitReady()
	user := far.SignIn("ana@example.com")

	return injectedFault{
		served: canSignInAt(far),
		breaks: func() {
			s.home.Stop()
			s.mesh.Eventually("users have filled the spool", func() bool {
				status := http.StatusOK
				for i := 0; i < 100 && status == http.StatusOK; i++ {
					status = user.Poll(far, nodetest.EchoHost, "/open/"+strings.Repeat("x", 7000))
				}
				return status == http.StatusServiceUnavailable
			})
		},
		repairs: s.home.Start,
	}
}
