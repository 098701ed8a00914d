package joincommand_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/text/joincommand"
)

func TestDirectOmitsLoopbackAndQuotesIPv6(t *testing.T) {
	t.Parallel()
	got, onlyLoopback := joincommand.Direct([]string{"127.0.0.1:7443", "192.0.2.1:7443", "[2001:db8::1]:7443"})
	if want := "iapmesh setup --join '192.0.2.1:7443,[2001:db8::1]:7443'"; got != want || onlyLoopback {
		t.Errorf("Direct = %q, %t; want %q, false", got, onlyLoopback, want)
	}
}
