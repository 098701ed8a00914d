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
		"BOM and CRLF":         windows,
		"CR":                   strings.ReplaceAll(clean, "\n", "\r"),
		"joined files":         strings.Replace(clean, "\n", "\n\uFEFF", 1),
		"UTF-16LE":             inUTF16(binary.LittleEndian, windows),
		"UTF-16BE":             inUTF16(binary.BigEndian, windows),
		"UTF-16LE without BOM": inUTF16(binary.LittleEndian, clean),
		"UTF-16BE without BOM": inUTF16(binary.BigEndian, clean),
	} {
		if got, err := usertext.Read("f", strings.NewReader(saved), 100); err != nil || string(got) != clean {
			t.Errorf("%s: Read = %q, %v; want the normalized text", name, got, err)
		}
		if got, isText := usertext.Secret([]byte(saved)); !isText || string(got) != clean {
			t.Errorf("%s: Secret = %q, want the normalized text, recognized as text", name, got)
		}
	}
}

func TestReadErrorsNameUnsupportedEncoding(t *testing.T) {
	t.Parallel()
	wide := inUTF16(binary.LittleEndian, "\uFEFF# a")
	for saved, want := range map[string]string{
		"\xff\xfe\x00\x00a\x00\x00\x00": "f: it is UTF-32",
		"a: 1\n" + wide:                 "f: line 2 is UTF-16",
		wide + "a: 12\n":                "f: it starts as UTF-16",
		wide + "a":                      "f: it starts as UTF-16",
		wide + "\x3d\xd8":               "f: it starts as UTF-16",
		strings.Repeat("a", 101):        "f: more than 100 bytes",
	} {
		_, err := usertext.Read("f", strings.NewReader(saved), 100)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Read(%q): got error %v, want one containing %q", saved, err, want)
		}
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

func FuzzDecode(f *testing.F) {
	for _, seed := range []string{"a\r\n", "\xff\xfea\x00", "\xfe\xff\xd8\x3d", "\uFEFFa"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		text, err := usertext.Decode(data)
		if err == nil && (bytes.ContainsRune(text, '\r') || bytes.HasPrefix(text, []byte("\uFEFF"))) {
			t.Fatalf("Decode(%q) = %q, want no carriage return and no byte order mark", data, text)
		}
	})
}
