package identity

import (
	"cmp"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// maxPrintedSerial limits the input of ParseSerial, in bytes.
const maxPrintedSerial = 2 * MaxDeviceID

// printedSerial matches a serial number in lower case and without separators: an optional label, and then
// either hexadecimal digits or OpenSSL's DECIMAL(0xHEX).
var printedSerial = lazy.MustCompile(
	`^(?:serial(?:_?number)?=?)?(?:(?:0x)?([0-9a-f]+)|[0-9]+\(0x([0-9a-f]+)\))$`)

// ParseSerial converts a certificate's serial number to the format of Device.Serial. It accepts the output of
// common tools, with or without the label. A bare number is always read as hexadecimal.
//
//	serial=0A1B                    openssl x509 -serial
//	Serial Number: 2587 (0xa1b)    openssl x509 -text
//	0a:1b, 0a-1b                   Vault
//	0a 1b                          Windows, which also copies an invisible left-to-right mark
func ParseSerial(printed string) (serial string, ok bool) {
	if len(printed) > maxPrintedSerial {
		return "", false
	}

	match := printedSerial.FindStringSubmatch(strings.Map(func(r rune) rune {
		if r == ':' || r == '-' || r == '"' || unicode.IsSpace(r) || unicode.Is(unicode.Cf, r) {
			return -1
		}
		return unicode.ToLower(r)
	}, printed))
	if match == nil {
		return "", false
	}

	serial = cmp.Or(strings.TrimLeft(match[1]+match[2], "0"), "0")
	return serial, len(serial) <= MaxSerial
}

// SerialName converts AUTHORITY/SERIAL to the name of a device that is identified by that serial number. It
// returns "" if the id is not a serial number.
func SerialName(name string) string {
	authority, id, _ := strings.Cut(name, "/")
	serial, ok := ParseSerial(id)
	if !ok {
		return ""
	}
	return strings.ToLower(authority) + "/" + serial
}
