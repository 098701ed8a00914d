package policy

import (
	"path"
	"strings"
	"unicode"

	"golang.org/x/text/unicode/norm"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Many applications take several spellings of a path for the same page: /admin, /Admin, /admin/, /admin.json.
// Whoever may not open one of them must not get the page by another.

// Fold writes a canonical path in the one spelling that stands for all those which some application reads
// alike. Letter case, accents, and forms of letters that Unicode calls compatible (full width, the Kelvin
// sign) do not count, nor do the dots and spaces at the end of a name and the stream behind it (::$DATA) that
// Windows ignores, nor a final slash. It does not allocate for a usual path.
func Fold(p string) string {
	if len(p) > 1 {
		p = strings.TrimSuffix(p, "/")
	}
	if folded(p) {
		return p
	}
	names := make([]string, 1, 16) // the first is empty: the path begins with a slash
	for name := range strings.SplitSeq(foldText(p), "/") {
		name = strings.TrimSpace(name)
		if name == ".." { // written with characters that only some applications take for dots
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

// cookieless is a session or a sign-in that ASP.NET takes out of the path: /(S(x))/admin is /admin.
var cookieless = lazy.MustCompile(`^\(([asf]\([^()]*\))+\)$`) // never written

// folded reports whether Fold has nothing to do but to cut a final slash.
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

// foldText folds letters alone.
func foldText(s string) string {
	if !strings.ContainsFunc(s, func(r rune) bool { return r >= 0x80 }) {
		return strings.ToLower(s)
	}
	s = strings.Map(func(r rune) rune {
		if unicode.In(r, unicode.Mn, unicode.Cf) { // accents, and what is not seen
			return -1
		}
		// By way of the capital, which the dotless i and the i have in common.
		return unicode.ToLower(unicode.ToUpper(r))
	}, norm.NFKD.String(s))
	return alike.Replace(s)
}

// alike are characters that Unicode keeps apart, and some applications do not: Windows makes slashes of them
// where its code page has no such character.
var alike = strings.NewReplacer("ß", "ss", `\`, "/", "∕", "/", "⁄", "/") // never written

// WithoutFormat cuts the ending of a path's last name: many applications take /admin.json for /admin in
// another format. Or it cuts what follows an encoded question mark or hash, which Apache took for a query
// (CVE-2024-38474).
func WithoutFormat(p string) string {
	if end := strings.IndexAny(p, "?#"); end > 0 {
		return Fold(p[:end])
	}
	ending := path.Ext(p)
	if len(ending) == len(p)-strings.LastIndexByte(p, '/')-1 { // a hidden file
		return p
	}
	return p[:len(p)-len(ending)]
}

// readings are the paths that an application may take a request's for, in the spelling of Fold: as it is,
// with a final slash, and both without the ending.
type readings [4]string

func readingsOf(p string) readings {
	as := Fold(p)
	page := WithoutFormat(as)
	return readings{as, strings.TrimSuffix(as, "/") + "/", page, strings.TrimSuffix(page, "/") + "/"}
}
