package gate_test

import (
	"errors"
	"net/netip"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func signedIn(subject string) gate.Caller {
	return gate.Caller{Session: &session.Session{Identity: identity.Identity{Subject: subject}}}
}

func TestConnectionsAreLimitedForEachCaller(t *testing.T) {
	t.Parallel()
	from := func(address string) gate.Caller { return gate.Caller{Source: netip.MustParseAddr(address)} }
	service := identity.ServiceProvider + "/ci"
	var g gate.Gate

	for i, tc := range []struct {
		caller, same gate.Caller
		want         int
	}{
		{signedIn("okta/ana"), signedIn("okta/ana"), 4096},
		{signedIn("okta/bob"), signedIn("okta/bob"), 4096},
		{signedIn(service), signedIn(service), 32768},
		{from("192.0.2.1"), from("::ffff:192.0.2.1"), 4096},
		{from("192.0.2.2"), from("192.0.2.2"), 4096},
		{from("2001:db8::1"), from("2001:db8::2"), 4096},
	} {
		var last *gate.Quota
		for n := range tc.want {
			var err error
			last, err = g.OpenQuota(tc.caller)
			if err != nil {
				t.Fatalf("case %d: OpenQuota failed after %d connections: %v", i, n, err)
			}
		}

		if _, err := last.Another(); !errors.Is(err, gate.ErrTooManyConnections) {
			t.Errorf("case %d: Another beyond the limit: got error %v, want ErrTooManyConnections", i, err)
		}

		last.Close()
		last.Close()
		_, first := g.OpenQuota(tc.same)
		_, second := g.OpenQuota(tc.same)
		if first != nil || !errors.Is(second, gate.ErrTooManyConnections) {
			t.Errorf("case %d: after closing one connection, two OpenQuota calls returned %v and %v; want nil and ErrTooManyConnections",
				i, first, second)
		}
	}
}

func TestBytesAreLimitedForEachCaller(t *testing.T) {
	t.Parallel()
	var g gate.Gate
	open := func(subject string) *gate.Quota {
		q, err := g.OpenQuota(signedIn(subject))
		if err != nil {
			t.Fatal(err)
		}
		return q
	}

	large, small, other := open("okta/ana"), open("okta/ana"), open("okta/bob")
	if large.Reserve(128<<20) != nil || small.MustWait(1<<20) {
		t.Error("with 128 MiB reserved, Reserve failed or a stream must wait; want neither at half the limit")
	}

	if large.Reserve(128<<20) != nil || !small.MustWait(1<<20) || small.MustWait(64<<10) || other.MustWait(1<<20) {
		t.Error("at the limit, want MustWait true only for a large reservation of the same user")
	}
	if small.Reserve(64<<10) != nil || !errors.Is(small.Reserve(1), gate.ErrTooManyBytes) || other.Reserve(1<<20) != nil {
		t.Error("at the limit, want Reserve to allow 64 KiB and refuse more, without affecting another user")
	}

	large.Close()
	large.Add(1 << 30)
	if err := small.Reserve(256<<20 - 64<<10); err != nil {
		t.Errorf("Reserve after the other connection was closed: got error %v, want nil", err)
	}
}

func TestLargeBuffersCountAsConnections(t *testing.T) {
	t.Parallel()
	var g gate.Gate
	wide, _ := g.OpenQuota(signedIn("okta/ana")) // the first connection cannot exceed the limit
	other, _ := wide.Another()

	if wide.Widen(4094) != nil || !errors.Is(other.Widen(1), gate.ErrTooManyConnections) {
		t.Error("want Widen to succeed up to 4096 connections and fail beyond that")
	}

	if wide.Widen(-2) != nil || other.Widen(3) == nil || other.Widen(2) != nil {
		t.Error("after Widen(-2), want exactly two connections available, even after a refused Widen(3)")
	}

	wide.Close()
	if wide.Widen(-4092) != nil || other.Widen(4094) == nil || other.Widen(4093) != nil {
		t.Error("after Close, want the connection's share released exactly once")
	}
}
