package ratelimit_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/ratelimit"
)

func TestEachKeyHasItsOwnLimit(t *testing.T) {
	t.Parallel()
	l, now := ratelimit.Limiter{Rate: 1, Burst: 2}, time.Now()
	for i, want := range []bool{true, true, false} {
		if l.Allow("a", now) != want {
			t.Errorf("call %d: Allow returned the wrong result, want %t", i+1, want)
		}
	}
	if !l.Allow("b", now) || !l.Allow("a", now.Add(time.Second)) {
		t.Error("Allow refused another key, or the same key a second later; want both allowed")
	}
}

func TestNetworkKeepsIPv4AddressAndMasksIPv6To64Bits(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]string{
		"192.0.2.7": "192.0.2.7/32", "::ffff:192.0.2.7": "192.0.2.7/32", "2001:db8::1": "2001:db8::/64",
		"fe80::1%eth0": "fe80::/64",
	} {
		if got := ratelimit.Network(netip.MustParseAddr(address)).String(); got != want {
			t.Errorf("Network(%s) = %s, want %s", address, got, want)
		}
	}

	if ratelimit.Network(netip.Addr{}).IsValid() {
		t.Error("Network of the zero address is valid, want an invalid prefix")
	}
}

func TestBucketsNeverEvictKeys(t *testing.T) {
	t.Parallel()
	var b ratelimit.Buckets[int]
	now := time.Unix(1, 0)

	for key := range 20_000 { // more than a Limiter keeps
		if !b.Of(key, 1, 1).AllowN(now, 1) {
			t.Fatalf("the first call for key %d was refused, want it allowed", key)
		}
	}

	if b.Of(0, 1, 1).AllowN(now, 1) {
		t.Error("a second call for the first key was allowed, want its bucket still empty")
	}
}
