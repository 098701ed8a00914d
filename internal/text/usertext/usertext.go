// Package usertext reads the text that users give: YAML, keys, certificates, profiles and secrets. A file
// reads the same however an editor or a shell has saved it: as UTF-8 or UTF-16, with or without a byte order
// mark (BOM), and with any line ends. No error quotes what was read.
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

// maxFile bounds what ReadFile reads. A bundle of all public roots has about 250 KiB.
const maxFile = 16 << 20

// Decode returns text without UTF-16, with "\n" as its line ends, and without a BOM at the start of any line:
// files that were joined have one in the middle. Other bytes stay, also if they are not UTF-8. The result may
// share memory with data. Errors: Invalid, for UTF-32 and for UTF-16 that is damaged or only a part.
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

// looksLikeUTF16 reports whether data begins with two characters of ASCII, each followed by a zero.
func looksLikeUTF16(data []byte) bool {
	return len(data) >= 4 && data[1] == 0 && data[3] == 0 && ascii(data[0]) && ascii(data[2])
}

func ascii(b byte) bool { return b >= '\t' && b < utf8.RuneSelf }

// utf16Order is nil if data does not begin as UTF-16.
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
	// UTF-8 that was appended to UTF-16 would read as one line of Chinese characters, and vanish if that line is
	// a comment. Its last byte gives it away: no UTF-16 text ends with a line feed that has no zero beside it.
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

// Secret decodes a secret that is text. Any other secret is returned as it is.
func Secret(data []byte) (value []byte, isText bool) {
	text, err := Decode(data)
	if err != nil || !utf8.Valid(text) || bytes.ContainsFunc(text, func(r rune) bool {
		return unicode.IsControl(r) && r != '\n' && r != '\t'
	}) {
		return data, false
	}
	// Most random bytes are valid UTF-16, but text in it has a zero for each character of ASCII.
	if utf16Order(data) != nil && bytes.Count(data, []byte{0}) < (len(data)-2)/4 {
		return data, false
	}
	return text, true
}

// SecretLine is Secret for a password or a token. The line break at its end is that of the file from which it
// was read, and is removed.
func SecretLine(data []byte) string {
	value, _ := Secret(data)
	return string(bytes.TrimRight(value, "\r\n"))
}

// Read reads at most limit bytes and decodes them. The name is for errors, which are Invalid.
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

// ReadBytes is Read for what may be binary: it does not decode.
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

// ReadFile is os.ReadFile for text of at most 16 MiB.
func ReadFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return Read(path, f, maxFile)
}

// TooLargeError is in the error for an input that has more bytes than this limit.
type TooLargeError int

func (e TooLargeError) Error() string { return "more than " + strconv.Itoa(int(e)) + " bytes" }
