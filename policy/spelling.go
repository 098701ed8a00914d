package policy

import (
	"path"
	"strings"
	"unicode"

	"golang.org/x/text/unicode/norm"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Many applications treat several spellings of a path as the same page, such as /admin, /Admin, /admin/ and
// /admin.json. A user who is denied one spelling must not be able to reach the page through another.

// Fold normalizes a canonical path, so that all spellings that some application treats as equivalent become
// equal. It ignores letter case, accents, Unicode compatibility forms (full-width letters, the Kelvin sign)
// and a trailing slash. Like Windows, it also ignores trailing dots and spaces in a segment, and a stream
// suffix (::$DATA). It does not allocate for a typical path.
func Fold(p string) string {
	if len(p) > 1 {
		p = strings.TrimSuffix(p, "/")
	}
	if folded(p) {
		return p
	}

	names := make([]string, 1, 16) // the empty first element produces the leading slash
	for name := range strings.SplitSeq(foldText(p), "/") {
		name = strings.TrimSpace(name)
		if name == ".." { // written with characters that only some applications treat as dots
			names = names[:max(1, len(names)-1)]
			continue
		}

		if file, _, stream := strings.Cut(name, ":$"); stream {
			name = strings.TrimRight(file, ":")
		}
		if name = strings.TrimRight(name, " ."); name != "" && !cookieless.MatchString(name) {
			names = append(names, name)
		}
	}

	if len(names) == 1 {
		return "/"
	}
	return strings.Join(names, "/")
}

// cookieless matches a cookieless session or sign-in segment, which ASP.NET strips from the path. For
// example, /(S(x))/admin is /admin.
var cookieless = lazy.MustCompile(`^\(([asf]\([^()]*\))+\)$`) // read-only

// folded reports whether p is already normalized, so that Fold can return it unchanged.
func folded(p string) bool {
	for i := range len(p) {
		switch c := p[i]; {
		case c >= 'A' && c <= 'Z', c >= 0x80, c == ' ', c == '$', c == '(':
			return false
		case c == '.' && (i+1 == len(p) || p[i+1] == '/'), c == '/' && i > 0 && (p[i-1] == '/' || i+1 == len(p)):
			return false
		}
	}
	return true
}

// foldText applies only the character-level normalization of Fold.
func foldText(s string) string {
	if !strings.ContainsFunc(s, func(r rune) bool { return r >= 0x80 }) {
		return strings.ToLower(s)
	}
	s = strings.Map(func(r rune) rune {
		if unicode.In(r, unicode.Mn, unicode.Cf) { // accents and invisible characters
			return -1
		}
		// Convert to uppercase first, so that the dotless i also maps to i.
		return unicode.ToLower(unicode.ToUpper(r))
	}, norm.NFKD.String(s))
	return lookalikes.Replace(s)
}

// lookalikes replaces characters that are distinct in Unicode but not in some applications. For example,
// Windows converts some characters to slashes if its code page lacks them.
var lookalikes = strings.NewReplacer("ß", "ss", `\`, "/", "∕", "/", "⁄", "/") // read-only

// WithoutFormat removes the file extension from a path, because many applications treat /admin.json as /admin
// in another format. If the path contains an encoded question mark or hash, it cuts the path there instead,
// because Apache treated the rest as a query (CVE-2024-38474).
func WithoutFormat(p string) string {
	if end := strings.IndexAny(p, "?#"); end > 0 {
		return Fold(p[:end])
	}
	ending := path.Ext(p)
	if len(ending) == len(p)-strings.LastIndexByte(p, '/')-1 { // a dot file, which has no extension
		return p
	}
	return p[:len(p)-len(ending)]
}

// readings holds the paths that an application may interpret a request's path as, normalized by Fold: the
// path itself, the path with a trailing slash, and both without the file extension.
type readings [4]string

func readingsOf(p string) readings {
	as := Fold(p)
	page := WithoutFormat(as)
	return readings{as, strings.TrimSuffix(as, "/") + "/", page, strings.TrimSuffix(page, "/") + "/"}
}
