package identity_test

import (
	"math/big"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
)

func TestParseSerialNormalizesCommonFormatsAndRejectsInvalidInput(t *testing.T) {
	t.Parallel()
	for _, printed := range []string{
		"a1b", "0A1B", "0x0A1B", "serial=0A1B\n", "2587 (0xa1b)", "  Serial Number: 2587 (0xa1b)",
		"Serial Number:\n    0a:1b", "00:0a:1b", "0a-1b", "serial_number    0a:1b", `"0a:1b"`,
		"\u200e0a 1b", "0a\u00a01b", "SerialNumber : 0A1B\r\n",
	} {
		if got, ok := identity.ParseSerial(printed); !ok || got != "a1b" {
			t.Errorf("ParseSerial(%q) = %q, %t; want \"a1b\", true", printed, got, ok)
		}
	}

	for _, printed := range []string{"", "::", "0x", "serial=", "C02XK1", "1 (0x", strings.Repeat("f", 65)} {
		if got, ok := identity.ParseSerial(printed); ok {
			t.Errorf("ParseSerial(%q) = %q, true; want it rejected", printed, got)
		}
	}
}

func FuzzParseSerial(f *testing.F) {
	f.Add("00:00")
	f.Add("Serial Number: 2587 (0xa1b)")
	f.Fuzz(func(t *testing.T, printed string) {
		serial, ok := identity.ParseSerial(printed)
		if n, valid := new(big.Int).SetString(serial, 16); ok && (!valid || n.Text(16) != serial) {
			t.Errorf("ParseSerial(%q) = %q, want canonical lower-case hex without leading zeros", printed, serial)
		}
	})
}
