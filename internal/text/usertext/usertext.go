// Package usertext reads user-supplied text, such as YAML, keys, certificates, profiles and secrets. The
// result is the same for UTF-8 with or without a byte order mark (BOM), for UTF-16 with a BOM, and with any
// line endings. Errors never include the input.
package usertext

import (
	"bytes"
	"io"
	"os"
	"strconv"
	"unicode"
	"unicode/utf8"

	xunicode "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxFile limits how many bytes ReadFile reads. A bundle of all public root CAs is about 250 KiB.
const maxFile = 16 << 20

// Decode removes a BOM, converts UTF-16 to UTF-8 if the BOM says so, and converts line endings to "\n". It
// keeps other bytes, even if they are not valid UTF-8, so that the caller's parser rejects them.
func Decode(data []byte) []byte {
	if hasUTF8AfterUTF16(data) {
		return data
	}
	text, _, _ := transform.Bytes(xunicode.BOMOverride(transform.Nop), data) // these decoders never fail

	// Files that cat has joined have a BOM after a line break.
	for _, lineBreak := range [][]byte{[]byte("\r\n"), []byte("\r"), []byte("\n\uFEFF")} {
		if bytes.Contains(text, lineBreak) { // ReplaceAll would copy the text in any case
			text = bytes.ReplaceAll(text, lineBreak, []byte("\n"))
		}
	}
	return text
}

// hasUTF8AfterUTF16 reports whether a UTF-16 file ends as no UTF-16 text does. Appended UTF-8 would decode as
// Chinese characters without any error, and so garble a secret, or hide a deny rule in a comment.
func hasUTF8AfterUTF16(data []byte) bool {
	n := len(data)
	return n > 2 && data[0] >= 0xfe && (n%2 != 0 || data[n-1] == '\n' && data[n-2] != 0)
}

// Secret decodes a secret if it is text, and returns a binary secret unchanged.
func Secret(data []byte) (value []byte, isText bool) {
	text := bytes.ReplaceAll(Decode(data), []byte("\uFEFF"), nil)
	if !utf8.Valid(text) || bytes.ContainsFunc(text, func(r rune) bool {
		return unicode.IsControl(r) && r != '\n' && r != '\t'
	}) {
		return data, false
	}

	// Most random bytes are valid UTF-16, but real UTF-16 text has a zero byte for each ASCII character.
	if !utf8.Valid(data) && bytes.Count(data, []byte{0}) < (len(data)-2)/4 {
		return data, false
	}
	return text, true
}

// SecretLine is like Secret, for a password or a token. It removes the trailing line break, which belongs to
// the file rather than to the secret.
func SecretLine(data []byte) string {
	value, _ := Secret(data)
	return string(bytes.TrimRight(value, "\r\n"))
}

// Read reads at most limit bytes and decodes them. The name is used in errors, which have kind Invalid.
func Read(name string, r io.Reader, limit int) ([]byte, error) {
	data, err := ReadBytes(name, r, limit)
	if err != nil {
		return nil, err
	}
	return Decode(data), nil
}

// ReadBytes is like Read, but does not decode the data, which may be binary.
func ReadBytes(name string, r io.Reader, limit int) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(r, int64(limit)+1))
	if err != nil {
		return nil, fault.New(fault.Invalid, "read %s: %w", name, err)
	}
	if len(data) > limit {
		return nil, fault.New(fault.Invalid, "%s: %w", name, TooLargeError(limit))
	}
	return data, nil
}

// ReadFile reads and decodes a text file of at most 16 MiB.
func ReadFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return Read(path, f, maxFile)
}

// TooLargeError is wrapped by the error for an oversized input. Its value is the limit in bytes.
type TooLargeError int

func (e TooLargeError) Error() string { return "more than " + strconv.Itoa(int(e)) + " bytes" }
