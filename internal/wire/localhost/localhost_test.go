package localhost_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

func TestOnlyLoopbackHostsAndReservedNamesAreLocal(t *testing.T) {
	t.Parallel()
	for host, want := range map[string]struct{ is, isName bool }{
		"localhost": {true, true},
		"127.0.0.1": {true, false},
		"127.0.0.2": {true, false},
		"::1":       {true, false},

		"App.Localhost.": {false, true},

		"": {}, "0.0.0.0": {}, "notlocalhost": {}, "localhost.example.com": {}, "127.0.0.1.example.com": {},
	} {
		if is, isName := localhost.Is(host), localhost.IsName(host); is != want.is || isName != want.isName {
			t.Errorf("%q: Is = %t, IsName = %t; want %+v", host, is, isName, want)
		}
	}
}
