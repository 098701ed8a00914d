package session

import (
	"iter"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// CookieName is the name of the session cookie. A token that does not fit continues in CookieName_1,
// CookieName_2, and so on.
const CookieName = CookiePrefix + "session"

// CookiePrefix starts the name of every cookie that the mesh sets. StripCookies removes all such cookies.
const CookiePrefix = "__Host-iapmesh_"

const (
	chunkSize = 3800 // bytes per value; browsers allow 4,096 including the name and attributes
	maxChunks = 4
	maxScan   = 64 << 10 // maximum number of Cookie header bytes to scan
)

// WriteCookie sets the session cookie as a host-only cookie with HttpOnly, Secure and SameSite=Lax. If the
// token needs several cookies, the first starts with their count and a tilde, so that a cookie left over from
// a longer token is never mistaken for a part.
func WriteCookie(w http.ResponseWriter, token string, life time.Duration) {
	for name, value := range chunks(token) {
		http.SetCookie(w, cookie(name, value, max(int(life/time.Second), 1)))
	}
}

// ForFrames changes the mesh's cookies in a response to SameSite=None. Browsers then send them in frames on
// other sites, and also with all other requests from those sites.
func ForFrames(answer http.Header) {
	for i, line := range answer["Set-Cookie"] {
		if strings.HasPrefix(line, CookiePrefix) {
			answer["Set-Cookie"][i] = strings.Replace(line, "; SameSite=Lax", "; SameSite=None", 1)
		}
	}
}

// AddCookie adds the session cookie to a request, as a browser does.
func AddCookie(r *http.Request, token string) {
	for name, value := range chunks(token) {
		r.AddCookie(&http.Cookie{Name: name, Value: value})
	}
}

// chunks yields the names and values of the cookies that hold a token.
func chunks(token string) iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		n := (len(token) + chunkSize - 1) / chunkSize
		for i := range max(n, 1) {
			value := token[i*chunkSize : min((i+1)*chunkSize, len(token))]
			if i == 0 && n > 1 {
				value = strconv.Itoa(n) + "~" + value
			}
			if !yield(chunkName(i), value) {
				return
			}
		}
	}
}

// ReadCookie returns the token in the request's cookies. It returns "" if there is no token, or if it is
// incomplete, ambiguous or too large.
func ReadCookie(r *http.Request) string {
	first := find(r.Header["Cookie"], CookieName)
	count, rest, chunked := strings.Cut(first, "~")
	if !chunked {
		return first
	}

	n := 0
	if len(count) == 1 {
		n = int(count[0] - '0')
	}
	if n < 2 || n > maxChunks {
		return ""
	}

	var b strings.Builder
	b.WriteString(rest)
	for i := 1; i < n; i++ {
		part := find(r.Header["Cookie"], chunkName(i))
		if part == "" || strings.Contains(part, "~") {
			return ""
		}
		b.WriteString(part)
	}
	if b.Len() > MaxToken {
		return ""
	}
	return b.String()
}

// ClearCookie tells the browser to delete the session cookie, and any continuation and renewal cookies that
// the request has.
func ClearCookie(w http.ResponseWriter, r *http.Request) {
	for i := range maxChunks {
		if i == 0 || has(r.Header["Cookie"], chunkName(i)) {
			http.SetCookie(w, cookie(chunkName(i), "", -1))
		}
	}
	if has(r.Header["Cookie"], RenewalCookie) {
		http.SetCookie(w, cookie(RenewalCookie, "", -1))
	}
}

// StripCookies removes the mesh's cookies from a request's headers, before it is forwarded, and leaves the
// others as they are.
func StripCookies(h http.Header) {
	lines := h["Cookie"]
	var kept []string
	changed := false
	for _, line := range lines {
		rest, stripped := strip(line)
		changed = changed || stripped
		if rest != "" {
			kept = append(kept, rest)
		}
	}
	switch {
	case !changed:
	case len(kept) == 0:
		delete(h, "Cookie")
	default:
		h["Cookie"] = kept
	}
}

// strip returns a Cookie header value without the mesh's cookies, and reports whether it contained any.
func strip(line string) (string, bool) {
	found := false
	for pair := range strings.SplitSeq(line, ";") {
		if ours(pair) {
			found = true
			break
		}
	}
	if !found {
		return line, false
	}

	var b strings.Builder
	for pair := range strings.SplitSeq(line, ";") {
		switch {
		case ours(pair):
		case b.Len() == 0:
			b.WriteString(trim(pair))
		default:
			b.WriteByte(';')
			b.WriteString(pair)
		}
	}
	return b.String(), true
}

// ours reports whether pair is one of the mesh's cookies. It ignores case, because an application's framework
// might too.
func ours(pair string) bool {
	pair = trim(pair)
	return strings.HasPrefix(pair, CookiePrefix) ||
		len(pair) >= len(CookiePrefix) && strings.EqualFold(pair[:len(CookiePrefix)], CookiePrefix)
}

// NewCookie returns a mesh cookie named CookiePrefix+name that lasts until the browser is closed.
func NewCookie(name, value string) *http.Cookie { return cookie(CookiePrefix+name, value, 0) }

func cookie(name, value string, maxAge int) *http.Cookie {
	return &http.Cookie{Name: name, Value: value, Path: "/", MaxAge: maxAge, HttpOnly: true, Secure: true,
		SameSite: http.SameSiteLaxMode}
}

func chunkName(i int) string {
	if i == 0 {
		return CookieName
	}
	return CookieName + "_" + strconv.Itoa(i)
}

// find returns a cookie's value. It returns "" if the cookie is missing or too long, or if it appears twice
// with different values, since either could be the mesh's.
func find(lines []string, name string) string {
	found, scanned := "", 0
	for _, line := range lines {
		if scanned += len(line); scanned > maxScan {
			return ""
		}
		for pair := range strings.SplitSeq(line, ";") {
			value, ok := valueOf(pair, name)
			if !ok || value == "" {
				continue
			}
			if len(value) > chunkSize+2 || (found != "" && found != value) {
				return ""
			}
			found = value
		}
	}
	return found
}

func has(lines []string, name string) bool {
	for _, line := range lines {
		for pair := range strings.SplitSeq(line, ";") {
			if _, ok := valueOf(pair, name); ok {
				return true
			}
		}
	}
	return false
}

// valueOf returns the value of a name=value pair, if the pair has that name.
func valueOf(pair, name string) (value string, ok bool) {
	rest, ok := strings.CutPrefix(trim(pair), name)
	if !ok {
		return "", false
	}
	return strings.CutPrefix(rest, "=")
}

// trim removes surrounding spaces and tabs. strings.Trim would build a character set for each cookie.
func trim(s string) string {
	for s != "" && (s[0] == ' ' || s[0] == '\t') {
		s = s[1:]
	}
	for s != "" && (s[len(s)-1] == ' ' || s[len(s)-1] == '\t') {
		s = s[:len(s)-1]
	}
	return s
}
