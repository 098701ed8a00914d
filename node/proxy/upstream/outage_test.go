package upstream_test

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"testing"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// outages holds the DNS responses that do not reveal whether a name exists.
var outages = map[string]dnsmessage.Header{
	"SERVFAIL":                   {RCode: dnsmessage.RCodeServerFailure, RecursionAvailable: true},
	"REFUSED":                    {RCode: dnsmessage.RCodeRefused, RecursionAvailable: true},
	"NOTIMP":                     {RCode: dnsmessage.RCodeNotImplemented, RecursionAvailable: true},
	"NOERROR without recursion":  {},
	"NXDOMAIN without recursion": {RCode: dnsmessage.RCodeNameError},
}

func TestRunningApplicationStaysReachableDuringDNSOutage(t *testing.T) {
	t.Parallel()
	for outage, header := range outages {
		for _, host := range []string{"app.", "app.test."} {
			app := startNamedApp(t, upstream.Config{URL: "http://" + host})

			app.dns.Respond(host, header)
			app.checkAfter(0, 3600, 3600)
			app.wantReached(host+" gets "+outage, true)
		}
	}
}

func TestNegativeDNSAnswersDropCachedAddresses(t *testing.T) {
	t.Parallel()
	for answer, header := range map[string]dnsmessage.Header{
		"a recursive empty answer":      {RecursionAvailable: true},
		"an authoritative empty answer": {Authoritative: true},
		"an authoritative NXDOMAIN":     {RCode: dnsmessage.RCodeNameError, Authoritative: true},
	} {
		app := startNamedApp(t, upstream.Config{URL: "http://app.test."})

		app.dns.Respond("app.test.", header)
		app.checkAfter(0, 30)
		app.wantReached("after "+answer, false)
	}
}

func TestDNSOutageDropsStoppedUpstreamOnlyOnServFailForSingleLabelName(t *testing.T) {
	t.Parallel()
	for outage, header := range outages {
		for _, host := range []string{"app.", "app.test."} {
			app := startNamedApp(t, upstream.Config{URL: "http://" + host})

			app.dns.Respond(host, header)
			app.stop()
			app.wantReached("while the application is stopped", false)
			app.checkAfter(0, 30, 5)

			app.listen()
			app.wantReached(host+" gets "+outage, host != "app." || outage != "SERVFAIL")
		}
	}
}

func TestUnreachableResolverKeepsAddressOfStoppedApplication(t *testing.T) {
	t.Parallel()
	app := startNamedApp(t, upstream.Config{URL: "http://app."})
	app.pool.Resolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		return nil, &net.OpError{Op: "dial", Err: net.ErrClosed}
	}}

	app.stop()
	app.checkAfter(0, 30, 5)

	app.listen()
	app.wantReached("after a restart", true)
}

func TestAddressOfStoppedContainerIsNotReused(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]upstream.Config{
		"HTTP/1.1":     {URL: "http://app"},
		"HTTP/2":       {URL: "h2c://app"},
		"TCP":          {URL: "tcp://app", Health: upstream.HealthTCP},
		"health check": {URL: "http://app", Health: "/healthz"},
		"passive":      {URL: "http://app", Passive: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			app := startNamedApp(t, c)
			app.pool.AssumeHalfOpen(true)

			// No request arrives while the container is stopped.
			app.dns.Fail()
			app.stop()
			app.checkAfter(0, 29)

			// Another container takes the address before the next lookup.
			app.seconds.Add(1)
			before := app.requests.Load()
			app.listen()
			app.wantReached("after 30 s", false)
			app.checkAfter(5, 3600)
			app.wantReached("after an hour", false)
			if got := app.requests.Load() - before; got != 0 {
				t.Errorf("the other container got %d requests, want none", got)
			}

			app.dns.Set(app.ip)
			app.wantReached("when the name resolves again", true)
		})
	}
}

func TestAddressIsKeptAcrossShortAppRestartsDuringServFail(t *testing.T) {
	t.Parallel()
	app := startNamedApp(t, upstream.Config{URL: "http://app"})
	app.dns.Fail()
	app.checkAfter(0, 3600)

	for range 2 {
		app.stop()
		app.checkAfter(5, 29)

		app.listen()
		app.checkAfter(0, 60)
		app.wantReached("after a restart of 29 s", true)
	}
}

func TestSuccessfulLookupClearsOldConnectionFailure(t *testing.T) {
	t.Parallel()
	app := startNamedApp(t, upstream.Config{URL: "http://app"})
	app.dns.Fail()
	app.stop()
	app.checkAfter(0)

	app.listen()
	app.dns.Set(app.ip)
	app.checkAfter(5, 3600)

	app.dns.Fail()
	app.checkAfter(5)
	app.wantReached("during the next outage", true)
}

func TestServFailDropsOnlyAddressOfStoppedReplica(t *testing.T) {
	t.Parallel()
	app := startNamedApp(t, upstream.Config{URL: "http://app"})
	replica := &namedApp{t: t, ip: privateLoopback(), port: app.port}
	replica.listen()
	app.dns.Set(app.ip, replica.ip)
	app.checkAfter(5)

	app.dns.Fail()
	replica.stop()
	app.checkAfter(5, 30)

	replica.listen()
	for range 20 {
		app.wantReached("while one replica keeps running", true)
	}
	if got := app.group.Upstreams()[0].Addresses(t.Context()); len(got) != 1 || replica.requests.Load() != 0 {
		t.Errorf("addresses = %v, and the stopped replica's address got %d requests; want 1 address and no requests",
			got, replica.requests.Load())
	}
}

func TestResolverOutageIsRecognizedOverTCP(t *testing.T) {
	t.Parallel()
	app := startNamedApp(t, upstream.Config{URL: "http://app.test."})
	app.pool.Resolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go respondWithoutRecursion(server)
		return client, nil
	}}

	app.checkAfter(0, 3600)
	app.wantReached("during the outage", true)
}

// respondWithoutRecursion turns one query on a stream into an empty response, and sends it byte by byte.
func respondWithoutRecursion(c net.Conn) {
	defer c.Close()

	var length uint16
	binary.Read(c, binary.BigEndian, &length)
	message := make([]byte, length)
	if _, err := io.ReadFull(c, message); err != nil || length < 12 {
		return
	}

	message[2] |= 0x80 // the QR bit
	for _, b := range append(binary.BigEndian.AppendUint16(nil, length), message...) {
		c.Write([]byte{b})
	}
}
