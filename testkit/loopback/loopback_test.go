package loopback_test

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/loopback"
)

// outcome records how Require would have ended a test.
type outcome struct {
	testing.TB
	text string
}

func (o *outcome) Skipf(format string, args ...any) { o.text = "skip: " + fmt.Sprintf(format, args...) }
func (o *outcome) Fatalf(format string, args ...any) {
	o.text = "fail: " + fmt.Sprintf(format, args...)
}

func TestMissingAddressSkipsExceptInLinuxCI(t *testing.T) {
	const missing = "192.0.2.1" // reserved for documentation, so no interface has it
	inCI := "skip"
	if runtime.GOOS == "linux" {
		inCI = "fail"
	}

	for _, tc := range []struct{ ci, address, want string }{
		{"true", "127.0.0.1", ""},
		{"", missing, "skip: this test needs the loopback address " + missing},
		{"true", missing, inCI + ": this test needs the loopback address " + missing},
	} {
		t.Setenv("CI", tc.ci)
		got := &outcome{TB: t}

		loopback.Require(got, "127.0.0.1", tc.address)

		if (got.text == "") != (tc.want == "") || !strings.HasPrefix(got.text, tc.want) {
			t.Errorf("Require(%s) with CI=%q: outcome = %q, want %q", tc.address, tc.ci, got.text, tc.want)
		}
	}
}
