// Package usertext reads user-supplied text, such as YAML, keys, certificates, profiles and secrets. The
// result is the same however an editor or a shell saved the file: as UTF-8 or UTF-16, with or without a byte
// order mark (BOM), and with any line endings. Errors never include the input.
package usertext

import (
	"bytes"
	"encoding/binary"
	"io"
	"os"
	"strconv"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const bom = "\uFEFF"

// maxFile limits how many bytes ReadFile reads. A bundle of all public root CAs is about 250 KiB.
const maxFile = 16 << 20

// Decode converts UTF-16 to UTF-8 and line endings to "\n". It removes a BOM at the start of any line,
// because concatenated files have one in the middle. Other bytes are kept, even if they are not valid UTF-8.
// The result may share memory with data. Decode returns an Invalid error for UTF-32, corrupt UTF-16, or text
// that is only partly UTF-16.
func Decode(data []byte) ([]byte, error) {
	if bytes.HasPrefix(data, []byte("\xff\xfe\x00\x00")) || bytes.HasPrefix(data, []byte("\x00\x00\xfe\xff")) {
		return nil, fault.New(fault.Invalid, "it is UTF-32: save it as UTF-8")
	}

	if order := utf16Order(data); order != nil {
		var ok bool
		if data, ok = fromUTF16(data, order); !ok {
			return nil, fault.New(fault.Invalid, "it starts as UTF-16 but is not valid UTF-16 throughout: "+
				"save it as UTF-8")
		}
	}

	for i := range data {
		if looksLikeUTF16(data[i:]) {
			return nil, fault.New(fault.Invalid, "line %d is UTF-16, and the text before it is not: save all of "+
				"it as UTF-8", 1+bytes.Count(data[:i], []byte("\n")))
		}
	}

	for _, r := range [][2]string{{"\r\n", "\n"}, {"\r", "\n"}, {"\n" + bom, "\n"}} {
		if bytes.Contains(data, []byte(r[0])) {
			data = bytes.ReplaceAll(data, []byte(r[0]), []byte(r[1]))
		}
	}
	return bytes.TrimLeft(data, bom), nil
}

// looksLikeUTF16 reports whether data starts with two ASCII characters that are each followed by a zero byte.
func looksLikeUTF16(data []byte) bool {
	return len(data) >= 4 && data[1] == 0 && data[3] == 0 && ascii(data[0]) && ascii(data[2])
}

func ascii(b byte) bool { return b >= '\t' && b < utf8.RuneSelf }

// utf16Order returns the byte order of data, or nil if data does not start as UTF-16.
func utf16Order(data []byte) binary.ByteOrder {
	switch {
	case bytes.HasPrefix(data, []byte("\xff\xfe")), looksLikeUTF16(data):
		return binary.LittleEndian
	case bytes.HasPrefix(data, []byte("\xfe\xff")),
		len(data) >= 4 && looksLikeUTF16([]byte{data[1], data[0], data[3], data[2]}):
		return binary.BigEndian
	}
	return nil
}

func fromUTF16(data []byte, order binary.ByteOrder) ([]byte, bool) {
	// UTF-8 appended to UTF-16 would decode as one line of Chinese characters, and would be lost if that line
	// is a comment. Detect it by its last byte, because UTF-16 text never ends with a line feed that has no
	// adjacent zero byte.
	if n := len(data); n%2 != 0 || data[n-1] == '\n' && data[n-2] != 0 {
		return nil, false
	}

	text := make([]byte, 0, len(data)/2)
	for ; len(data) > 0; data = data[2:] {
		r := rune(order.Uint16(data))
		if utf16.IsSurrogate(r) {
			if data = data[2:]; len(data) == 0 {
				return nil, false
			}
			if r = utf16.DecodeRune(r, rune(order.Uint16(data))); r == unicode.ReplacementChar {
				return nil, false
			}
		}
		text = utf8.AppendRune(text, r)
	}
	return text, true
}

// Secret decodes a secret if it is text, and returns a binary secret unchanged.
func Secret(data []byte) (value []byte, isText bool) {
	text, err := Decode(data)
	if err != nil || !utf8.Valid(text) || bytes.ContainsFunc(text, func(r rune) bool {
		return unicode.IsControl(r) && r != '\n' && r != '\t'
	}) {
		return data, false
	}
	// Most random bytes are valid UTF-16, but real UTF-16 text has a zero byte for each ASCII character.
	if utf16Order(data) != nil && bytes.Count(data, []byte{0}) < (len(data)-2)/4 {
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
	if data, err = Decode(data); err != nil {
		return nil, fault.New(fault.Invalid, "%s: %w", name, err)
	}
	return data, nil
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
