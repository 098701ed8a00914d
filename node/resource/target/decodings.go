package target

import (
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Servers disagree about how to interpret a path that still contains an escape after decoding, or that is not
// valid UTF-8. For example, Jenkins reads /%2561dmin as /%61dmin, while an application behind a second
// decoding proxy reads it as /admin. A route that accepts such paths cannot know how its application behaves,
// so its rules must allow every result (docs/decisions/0023-path-rules-cover-all-spellings.md).
//
// For unusual encodings, the proxy applies known decoding steps in every order, because a fixed list would
// miss chains of servers.

// Anyone can send a path, so the work per path is limited. An ordinary file name has fewer than ten
// decodings.
const (
	maxDecodings    = 64
	maxDecodedBytes = 64 << 10 // total for all decodings
)

// Ambiguous reports whether the route's application may decode the path to something other than Clean or
// Literal.
func (t Path) Ambiguous(r *resource.Route) bool {
	const separators = formEncodedSlash | formBackslash

	switch {
	case t.forms&(formEncodedPercent|formNonUTF8) != 0:
		return true
	case t.forms&formSemicolon != 0 && t.forms&separators != 0:
		return true // Tomcat removes parameters before it decodes, and other servers afterwards
	default:
		return t.percent && r.Permits(nameEncodedPercent) // the path may contain an escape such as %u0061
	}
}

// Decodings returns the paths, other than Clean and Literal, that the route's application may decode the path
// to. A request is allowed only if all of them are allowed. The result is nil for an ordinary path. It
// returns an Invalid error if any decoding is unsafe, such as a path with a dot segment.
func (t Path) Decodings(r *resource.Route) ([]string, error) {
	if !t.Ambiguous(r) {
		return nil, nil
	}

	// Every server decodes at least once. After that, any step may follow any other.
	var queue []string
	var size int
	add := func(path string) {
		if !slices.Contains(queue, path) {
			queue, size = append(queue, path), size+len(path)
		}
	}
	for _, path := range []string{t.Raw, withoutParameters(t.Raw)} {
		add(unescape(path))
		add(unescapeExceptSlashes(path))
	}
	steps := []func(string) string{unescape, unescapeExceptSlashes, withoutParameters, backslashesAsSlashes,
		invalidAsLatin1, allAsLatin1, withoutInvalid, upToInvalid, decodeOverlong}

	var decodings []string
	for i := 0; i < len(queue); i++ {
		if len(queue) > maxDecodings || size > maxDecodedBytes {
			return nil, fault.New(fault.Invalid, "path: a server could decode it in too many ways")
		}
		for _, step := range steps {
			add(step(queue[i]))
		}
		if !utf8.ValidString(queue[i]) || strings.Contains(queue[i], `\`) {
			continue // rules cannot match this path, but further decodings of it are already queued
		}

		path, err := canonical(queue[i])
		if err != nil {
			return nil, err
		}
		if path != t.Clean && path != t.Literal && !slices.Contains(decodings, path) {
			decodings = append(decodings, path)
		}
	}

	return decodings, nil
}

// canonical removes the empty segments of a decoded path, and rejects whatever Parse would reject after one
// decoding.
func canonical(decoded string) (string, error) {
	const again = "if a server decodes it again or in another character set"

	if strings.ContainsFunc(decoded, func(r rune) bool { return r < ' ' || r == 0x7f }) {
		return "", fault.New(fault.Invalid, "path: contains a control character %s", again)
	}

	path, _, err := segments(decoded, false)
	if err != nil {
		return "", fault.New(fault.Invalid, "%w %s", err, again)
	}
	return path, nil
}

// unescape decodes %XX escapes, and the %uXXXX escapes of IIS and JavaScript. It keeps any other percent
// sign.
func unescape(path string) string { return decodeEscapes(path, false) }

// unescapeExceptSlashes is like unescape, but keeps %2F and %5C, as some servers do.
func unescapeExceptSlashes(path string) string { return decodeEscapes(path, true) }

func decodeEscapes(path string, keepSlashes bool) string {
	if !strings.Contains(path, "%") {
		return path
	}

	out := make([]byte, 0, len(path))
	for path != "" {
		decoded, size := firstEscape(path)
		switch {
		case size == 0:
			decoded, size = path[:1], 1
		case keepSlashes && decoded == "/":
			decoded = "%2F"
		case keepSlashes && decoded == `\`:
			decoded = "%5C"
		}
		out, path = append(out, decoded...), path[size:]
	}

	return string(out)
}

// firstEscape decodes the escape at the start of s. The size is 0 if there is none.
func firstEscape(s string) (decoded string, size int) {
	if len(s) < 3 || s[0] != '%' {
		return "", 0
	}
	if HexDigit(s[1]) && HexDigit(s[2]) {
		return string([]byte{unhex(s[1])<<4 | unhex(s[2])}), 3
	}
	if len(s) < 6 || s[1] != 'u' && s[1] != 'U' {
		return "", 0
	}

	code, err := strconv.ParseUint(s[2:6], 16, 16)
	if err != nil {
		return "", 0
	}
	return string(rune(code)), 6
}

// withoutParameters turns /a;v=1/b into /a/b.
func withoutParameters(path string) string {
	if !strings.Contains(path, ";") {
		return path
	}

	names := strings.Split(path, "/")
	for i, name := range names {
		names[i], _, _ = strings.Cut(name, ";")
	}
	return strings.Join(names, "/")
}

func backslashesAsSlashes(path string) string { return strings.ReplaceAll(path, `\`, "/") }

// invalidAsLatin1 reads each byte that is not part of a UTF-8 sequence as Windows-1252, the superset of
// Latin-1 that browsers and Windows use.
func invalidAsLatin1(path string) string {
	if utf8.ValidString(path) {
		return path
	}

	var text []rune
	for path != "" {
		r, size := utf8.DecodeRuneInString(path)
		if r == utf8.RuneError && size == 1 {
			r = charmap.Windows1252.DecodeByte(path[0])
		}
		text, path = append(text, r), path[size:]
	}

	return string(text)
}

// allAsLatin1 reads a whole path as Windows-1252 unless it is valid UTF-8.
func allAsLatin1(path string) string {
	if utf8.ValidString(path) {
		return path
	}

	text := make([]rune, len(path))
	for i := range text {
		text[i] = charmap.Windows1252.DecodeByte(path[i])
	}
	return string(text)
}

// withoutInvalid drops invalid bytes, like Python's errors="ignore".
func withoutInvalid(path string) string { return strings.ToValidUTF8(path, "") }

// upToInvalid truncates a path at its first invalid byte, like iconv.
func upToInvalid(path string) string {
	for i, r := range path {
		if r == utf8.RuneError && !strings.HasPrefix(path[i:], string(utf8.RuneError)) {
			return path[:i]
		}
	}
	return path
}

// decodeOverlong decodes the invalid sequences that lenient UTF-8 decoders accept, such as C0 AF for a slash.
// Some do not check the continuation bytes either, so C0 2F is a slash, too.
func decodeOverlong(path string) string {
	if utf8.ValidString(path) {
		return path
	}

	out := make([]byte, 0, len(path))
	for path != "" {
		r, size := firstOverlong(path)
		if size == 0 {
			out, path = append(out, path[0]), path[1:]
			continue
		}
		out, path = utf8.AppendRune(out, r), path[size:]
	}

	return string(out)
}

// firstOverlong decodes a sequence at the start of s that is longer than its character needs. The size is 0
// if there is none.
func firstOverlong(s string) (r rune, size int) {
	for size < 7 && s[0]&(0x80>>size) != 0 { // count the leading one bits of the first byte
		size++
	}
	if size < 2 || size > min(6, len(s)) {
		return 0, 0
	}

	r = rune(s[0] & (0x7f >> size))
	continued := true
	for i := 1; i < size; i++ {
		r = r<<6 | rune(s[i]&0x3f)
		continued = continued && !utf8.RuneStart(s[i])
	}

	// Without continuation bytes, this is usually a Latin-1 letter followed by ordinary text.
	if length := utf8.RuneLen(r); length < 0 || length >= size || !continued && (r < ' ' || r > '~') {
		return 0, 0
	}
	return r, size
}
