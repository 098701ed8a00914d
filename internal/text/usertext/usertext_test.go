package usertext_test

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

func inUTF16(order binary.AppendByteOrder, text string) string {
	var out []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		out = order.AppendUint16(out, unit)
	}
	return string(out)
}

func TestReadNormalizesEncodingsAndLineEndings(t *testing.T) {
	t.Parallel()
	const clean = "name: café 🔑\nkind: Zone\n"
	windows := "\uFEFF" + strings.ReplaceAll(clean, "\n", "\r\n")

	for name, saved := range map[string]string{
		"BOM and CRLF": windows,
		"CR":           strings.ReplaceAll(clean, "\n", "\r"),
		"joined files": strings.Replace(clean, "\n", "\n\uFEFF", 1),
		"UTF-16LE":     inUTF16(binary.LittleEndian, windows),
		"UTF-16BE":     inUTF16(binary.BigEndian, windows),
	} {
		if got, err := usertext.Read("f", strings.NewReader(saved), 100); err != nil || string(got) != clean {
			t.Errorf("%s: Read = %q, %v; want the normalized text", name, got, err)
		}
		if got, isText := usertext.Secret([]byte(saved)); !isText || string(got) != clean {
			t.Errorf("%s: Secret = %q, want the normalized text, recognized as text", name, got)
		}
	}
}

func TestReadRefusesOversizedInput(t *testing.T) {
	t.Parallel()
	_, err := usertext.Read("f", strings.NewReader(strings.Repeat("a", 101)), 100)
	if err == nil || err.Error() != "f: more than 100 bytes" {
		t.Errorf("Read: got error %v, want one that names the file and the limit", err)
	}
}

func TestSecretLeavesBinaryDataUnchanged(t *testing.T) {
	t.Parallel()
	random := rand.NewChaCha8([32]byte{})
	for range 1000 {
		for _, begin := range []string{"", "\xff\xfe", "\xfe\xff", "\uFEFF", "\r\n"} {
			secret := make([]byte, 32)
			_, _ = random.Read(secret)
			copy(secret, begin)
			if got, isText := usertext.Secret(bytes.Clone(secret)); isText || !bytes.Equal(got, secret) {
				t.Fatalf("Secret(%x) = %x, want the bytes unchanged and not treated as text", secret, got)
			}
		}
	}
}
