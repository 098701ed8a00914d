package forwarded_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
)

func headers(xForwardedFor, standard string) forwarded.Headers {
	return forwarded.Headers{XForwardedFor: []string{xForwardedFor}, Forwarded: []string{standard}}
}

func TestAddressesComeFromBothHeaders(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ xForwardedFor, standard, want string }{
		{"192.0.2.1:80, unknown,::ffff:192.0.2.1, [2001:db8::1]", "", "192.0.2.1, 2001:db8::1"},
		{"192.0.2.1", `by=192.0.2.9;For="[2001:db8::1]:80", for=_hidden`, "192.0.2.1, 2001:db8::1"},
		{"", `for="192.0.2.1:_port"`, "192.0.2.1"},
		{"", `for="open, for=192.0.2.1`, "192.0.2.1"},
		{"", "proto=https", "unknown"},
	} {
		if got := headers(tc.xForwardedFor, tc.standard).String(); got != tc.want {
			t.Errorf("addresses in %q and %q = %s, want %s", tc.xForwardedFor, tc.standard, got, tc.want)
		}
	}
}

// Audit records store String, and a decision is reevaluated from it.
func FuzzStringKeepsAddresses(f *testing.F) {
	f.Add("192.0.2.1:80, fe80::1%eth0", `for="[2001:db8::1]";proto=https`)

	f.Fuzz(func(t *testing.T, xForwardedFor, standard string) {
		h := headers(xForwardedFor, standard)
		got, want := headers(h.String(), "").Addresses(), h.Addresses()
		if !slices.Equal(got, want) || len(got) > forwarded.MaxAddresses+1 {
			t.Errorf("addresses in %q = %v, want %v, and at most MaxAddresses+1", h, got, want)
		}
	})
}
