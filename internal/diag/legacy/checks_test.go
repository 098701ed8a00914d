package legacy_test

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestCheckClassifiesDoctorMessagesFromOlderRelease(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ area, object, cause, want string }{
		{"nodes", "port for users of node px", "10.0.0.1:443 accepts connections from its own machine, but it could " +
			"not be checked from another machine", "px local_user_port [] true"},
		{"nodes", "port for users of node px", "only its own machine can connect to [::1]:443", "px user_port [] true"},
		{"nodes", "gossip port of node px", "10.0.0.1:7946 accepts TCP connections", "px gossip_port [] true"},
		{"dns", "host *.a.test", "the name does not resolve", " dns [host/*.a.test] false"},
		{"dns", "way to a, b, c and 2 more", "DNS points to ::1", " host_reachable [host/a host/b host/c] true"},
		{"upstreams", "route a", "no proxy serves it", " route_served [route/a] false"},
		{"upstreams", "upstream http://x/ of route a, b", "it accepts connections",
			" unclassified [upstream/http://x route/a route/b] false"},
		{"certificates", "host a.test", "no certificate covers a.test, *.b.test: browsers get f, which is for c.test",
			" unclassified [host/a.test host/*.b.test] false"},
		{"certificates", "host a.x", "the certificate for a.x, b.x, c.x and 1 more (ACME) expires at noon",
			" unclassified [host/a.x host/b.x host/c.x] true"},
		{"certificates", "host a.x", "this console has no certificate for it, but it may be", " unclassified [host/a.x] false"},
		{"profiles", "profile of root", "it is valid until noon", " profile [admin/root] false"},
		{"clocks", "node px", "its clock is in sync with ctl", " unclassified [] true"},
	} {
		c := &iapmeshv1.Check{Area: tc.area, Object: tc.object, Cause: tc.cause}
		node := legacy.Check(c)
		legacy.Check(c) // the CLI calls Check a second time, which must change nothing

		if got := fmt.Sprintf("%s %s %v %t", node, c.Code, c.Objects, c.Incomplete); got != tc.want {
			t.Errorf("Check for %q with cause %q = %q, want %q", tc.object, tc.cause, got, tc.want)
		}
	}
}
