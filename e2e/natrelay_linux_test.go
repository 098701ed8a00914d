package e2e_test

import (
	"cmp"
	"fmt"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestBehindNATThroughARelayServesUsersOfUnreachableProxy sends users to a proxy that the plant cannot connect to, so their traffic must
// be relayed.
func TestBehindNATThroughARelayServesUsersOfUnreachableProxy(t *testing.T) {
	if !longInOwnNetwork(t) {
		return
	}
	s := startNATStory(t)
	s.ana.SignsInCommandLine(s.In("us-east"), "tcp.localhost", s.userEnv)
	s.needsRelayIn("us-east") // the aggregator is in eu-west
	s.servesAgain(harness.DoneWithin)
	s.servesAllProtocols(s.In("us-east"))
	s.hasRecorded("plant-tcp", "decision", "us-east-1")
}

// needsRelayIn makes the firewall refuse the plant's connections to a region's node. Afterwards, only one
// of the plant's proxies is running.
func (p *plant) needsRelayIn(region string) {
	p.t.Helper()
	for _, proxy := range p.proxies {
		proxy.ends(syscall.SIGTERM)
	}

	_, port, _ := net.SplitHostPort(p.In(region).API)
	if p.Leader(p.t).Name == region {
		p.Run("transfer", "leader")
	}

	p.dropsConnections("tcp dport " + port + " reject with tcp reset")
	p.proxies[0].starts()
	started := time.Now()
	harness.Eventually(p.t, harness.DoneWithin, region+" needs a relay", func() error {
		status, err := p.Status()
		for _, n := range status.Nodes {
			if links := n.Report.GetDialOut().GetLinks(); n.Node.Name == p.proxies[0].name && len(links) > 0 &&
				links[0].Relayed && n.ReportedAt.AsTime().After(started) {
				return nil
			}
		}
		return cmp.Or(err, fmt.Errorf("%s does not say so", p.proxies[0].name))
	})
}
