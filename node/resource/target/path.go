// Package target parses request paths the way a proxy does, and predicts a proxy's response to a request.
//
// Proxies, and all code that predicts their responses, parse with [Parse], reject requests with the functions
// that [Screen] calls, and decide with resource.Configuration.Decide. The package does no I/O, and does not
// check sessions, headers or bodies.
package target

import (
	"cmp"
	"net/url"
	"strings"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

const maxPath = 8 << 10

// Forms of a path that are refused unless the route permits them, in the order of resource.PathForms.
const (
	formEncodedSlash = 1 << iota
	formDoubleSlash
	formSemicolon
	formBackslash
	formEncodedPercent
	formNonUTF8
)

// nameEncodedPercent is the name of formEncodedPercent in a route's allow_paths.
const nameEncodedPercent = "encoded_percent"

// formDescriptions describes each form, in the order of resource.PathForms. It is read-only.
var formDescriptions = [...]string{"an encoded slash (%2F)", "an empty segment (//)", "a semicolon",
	`a backslash (%5C)`, "an encoded percent sign before two hex digits (%25XX)",
	"bytes that are not valid UTF-8"}

// Path is a request path, together with the ways in which an application may interpret it.
type Path struct {
	Raw string // as received, without the query; forwarded upstream
	// Clean is the decoded path without parameters and empty segments. Policies evaluate it, and the audit log
	// records it.
	Clean string
	// Literal is like Clean, but keeps %2F, %5C and parameters, as some applications do. Policies also evaluate
	// it, unless it is empty.
	Literal string
	forms   uint8
	percent bool // the decoded path contains a percent sign
}

// RecordedPaths lists the audit record detail keys for a request's paths other than Clean: the Literal path,
// and both forms of a WebDAV copy or move destination. All of these paths must be allowed.
var RecordedPaths = [3]string{"literal_path", "destination_path", "literal_destination_path"} // read-only

// RecordedRawPaths lists the audit record detail keys for the Raw form of an Ambiguous path: first the
// request's own path, and then a WebDAV copy or move destination.
var RecordedRawPaths = [2]string{"raw_path", "raw_destination_path"} // read-only

// Parse parses the path of a request target. It rejects paths that two parsers could interpret differently,
// except for the forms that a route may permit. The caller must therefore also call [Path.RefusedBy].
func Parse(uri string) (Path, error) {
	raw, _, _ := strings.Cut(uri, "?")
	switch {
	case !strings.HasPrefix(raw, "/"):
		return Path{}, fault.New(fault.Invalid, "request target: must be an absolute path")
	case len(raw) > maxPath:
		return Path{}, fault.New(fault.Invalid, "path: it has %d bytes, %d are allowed", len(raw), maxPath)
	case strings.Contains(uri, "#"):
		return Path{}, fault.New(fault.Invalid, "request target: must not contain a fragment")
	case strings.Contains(uri, " "): // possible in HTTP/2, which has no request line
		return Path{}, fault.New(fault.Invalid, "request target: must not contain a space")
	}

	plain := true
	for i := range len(raw) {
		switch c := raw[i]; {
		case c <= ' ' || c >= 0x7f || c == '\\':
			return Path{}, fault.New(fault.Invalid, "path: contains the byte %#02x", c)
		case c == '%' || c == ';' || c == '/' && i > 0 && raw[i-1] == '/' || c == '.' && i > 0 && raw[i-1] == '/':
			plain = false
		}
	}
	if plain {
		if err := checkDepth(raw); err != nil {
			return Path{}, err
		}
		return Path{Raw: raw, Clean: raw}, nil
	}

	if strings.HasPrefix(raw, "//") {
		// Such a path is forwarded using url.URL.RawPath (see setURL), which accepts only valid encodings.
		if path, err := url.PathUnescape(raw); err != nil ||
			(&url.URL{Path: path, RawPath: raw}).EscapedPath() != raw {
			return Path{}, fault.New(fault.Invalid, "path: its encoding is not valid (RFC 3986)")
		}
	}
	return fold(raw)
}

// parameter matches a path parameter with its value, such as ";jsessionid=ABC", however often its delimiters
// are percent-encoded. The first group is everything but the value.
var parameter = lazy.MustCompile(`(?i)((?:;|%(?:25)*3b)[^/;]*?(?:=|%(?:25)*3d))[^/;]*`)

// AsSent returns the path of a request target, valid or not, for an audit record. It decodes nothing, but
// omits the parts that may hold secrets: "/a//b;sid=1?key=2" becomes "/a//b;sid=".
func AsSent(uri string) string {
	path := uri[:min(len(uri), maxPath)]
	if end := strings.IndexAny(path, "?#"); end >= 0 {
		path = path[:end]
	}
	if !strings.ContainsAny(path, ";%") {
		return path
	}
	return parameter.ReplaceAllString(path, "$1")
}

// checkDepth rejects a path that has too many segments for the policies, which would deny it without saying
// why.
func checkDepth(path string) error {
	if n := strings.Count(path, "/"); n > policy.MaxSegments {
		return fault.New(fault.Invalid, "path: it has %d segments, %d are allowed", n, policy.MaxSegments)
	}
	return nil
}

// fold decodes a path once, records its forms, and sets Clean and Literal.
func fold(raw string) (Path, error) {
	t := Path{Raw: raw}
	folded, literal := make([]byte, 0, len(raw)), make([]byte, 0, len(raw))
	for i := 0; i < len(raw); i++ {
		c := raw[i]
		if c != '%' {
			folded, literal = append(folded, c), append(literal, c)
			continue
		}

		if i+2 >= len(raw) || !HexDigit(raw[i+1]) || !HexDigit(raw[i+2]) {
			return Path{}, fault.New(fault.Invalid, "path: contains a %% without two hex digits")
		}
		c = unhex(raw[i+1])<<4 | unhex(raw[i+2])
		i += 2

		switch {
		case c < ' ' || c == 0x7f:
			return Path{}, fault.New(fault.Invalid, "path: contains the byte %#02x, encoded", c)
		case c == '/':
			t.forms |= formEncodedSlash
			literal = append(literal, "%2F"...)
		case c == '\\': // Windows treats a backslash as a slash
			t.forms |= formBackslash
			literal = append(literal, "%5C"...)
			c = '/'
		default:
			literal = append(literal, c)
		}
		folded = append(folded, c)
	}

	if !utf8.Valid(folded) {
		t.forms |= formNonUTF8
	}
	for i, c := range folded {
		if c != '%' {
			continue
		}
		t.percent = true
		if i+2 < len(folded) && HexDigit(folded[i+1]) && HexDigit(folded[i+2]) {
			t.forms |= formEncodedPercent
		}
	}

	var forms uint8
	var err error
	if t.Clean, forms, err = segments(invalidAsLatin1(string(folded)), true); err != nil {
		return Path{}, err
	}
	t.forms |= forms
	if t.forms == 0 {
		return t, nil
	}
	// Reserved paths have no route that could permit these forms.
	if t.forms&(formEncodedPercent|formNonUTF8) != 0 && IsOwn(t.Clean) {
		return Path{}, fault.New(fault.Invalid, "path: it is encoded twice, or is not valid UTF-8")
	}

	if t.Literal, forms, err = segments(invalidAsLatin1(string(literal)), false); err != nil {
		return Path{}, err
	}
	t.forms |= forms
	if t.Literal == t.Clean {
		t.Literal = ""
	}
	return t, nil
}

// segments removes empty segments from a path, and also parameters if cut is true. It rejects dot segments,
// even if they have parameters, and too many segments.
func segments(path string, cut bool) (string, uint8, error) {
	var forms uint8
	var b strings.Builder
	b.Grow(len(path))
	rest := path[1:]
	for {
		whole, after, more := strings.Cut(rest, "/")
		name, _, parameters := strings.Cut(whole, ";")
		switch bare := strings.Trim(name, " "); { // Windows ignores these spaces
		case bare == "." || bare == "..":
			return "", 0, fault.New(fault.Invalid, "path: contains a dot segment")
		case parameters && name == "":
			return "", 0, fault.New(fault.Invalid, "path: contains a segment that has only parameters")
		case whole == "" && more:
			forms |= formDoubleSlash
			rest = after
			continue
		}

		if parameters {
			forms |= formSemicolon
		}
		if !cut {
			name = whole
		}

		b.WriteByte('/')
		b.WriteString(name)
		if !more {
			return b.String(), forms, checkDepth(b.String())
		}
		rest = after
	}
}

// RefusedBy returns an error if the route does not accept the path.
func (t Path) RefusedBy(r *resource.Route) error {
	if err := t.checkForms(r); err != nil {
		return err
	}

	decodings, err := t.Decodings(r)
	if err != nil {
		return err
	}

	_, ok := Inside(r, t)
	for _, path := range decodings {
		ok = ok && staysInside(r, path)
	}
	if !ok {
		return fault.New(fault.Invalid, "path: the application could read the part that the route replaces in "+
			"another way")
	}
	return nil
}

// checkForms returns an error that names the first form of the path that the route does not permit.
func (t Path) checkForms(r *resource.Route) error {
	if t.forms == 0 {
		return nil
	}

	for i, name := range resource.PathForms() {
		switch {
		case t.forms&(1<<i) == 0 || r.Permits(name):
		// MCP and Kubernetes routes cannot permit an encoded percent sign or invalid UTF-8, so do not suggest
		// allow_paths.
		case 1<<i >= formEncodedPercent && (r.MCP != nil || r.Kubernetes != nil):
			return fault.New(fault.Invalid, "path: contains %s", formDescriptions[i])
		default:
			return fault.New(fault.Invalid, "path: contains %s. For the administrator: if the application needs "+
				"such paths, add %s to allow_paths of the route", formDescriptions[i], name)
		}
	}
	return nil
}

// HexDigit reports whether c is a hexadecimal digit.
func HexDigit(c byte) bool {
	return c >= '0' && c <= '9' || c >= 'a' && c <= 'f' || c >= 'A' && c <= 'F'
}

func unhex(c byte) byte {
	switch {
	case c >= 'a':
		return c - 'a' + 10
	case c >= 'A':
		return c - 'A' + 10
	}
	return c - '0'
}

// Prefixes returns a route's external path prefix, which users see, and its internal prefix, which the
// application sees. Neither has a trailing slash.
func Prefixes(r *resource.Route) (outside, inside string) {
	outside, inside = strings.TrimSuffix(r.Path, "/"), r.UpstreamPath
	if strings.HasSuffix(r.Redirect, "/") {
		_, inside = SplitOrigin(r.Redirect)
	}
	if inside == "" {
		return outside, outside
	}
	return outside, strings.TrimSuffix(inside, "/")
}

// Inside rewrites t.Raw to the path that the application receives. It returns false if an application could
// interpret the result as a different page from the one that was authorized. The replaced prefix must consist
// of whole segments in every interpretation, and the rest must stay under upstream_path.
func Inside(r *resource.Route, t Path) (string, bool) {
	from, to := Prefixes(r)
	if from == to {
		return t.Raw, true
	}

	n := strings.Count(from, "/")
	segments := strings.SplitN(t.Raw, "/", n+2)
	if len(segments) <= n {
		return "", false
	}
	if begin, err := url.PathUnescape(strings.Join(segments[:n+1], "/")); err != nil || begin != from {
		return "", false
	}

	rest := ""
	if len(segments) > n+1 {
		rest = "/" + segments[n+1]
	}

	// A leading double slash would turn the next segment into a host name.
	if next, err := url.PathUnescape(rest); err != nil || strings.HasPrefix(next, "//") ||
		strings.HasPrefix(next, `/\`) {
		return "", false
	}

	if !staysInside(r, t.Clean) {
		return "", false
	}
	return cmp.Or((&url.URL{Path: to}).EscapedPath()+rest, "/"), true
}

// staysInside reports whether a decoded path remains under upstream_path after the route replaces its prefix,
// even for an application that treats other characters as dots.
func staysInside(r *resource.Route, path string) bool {
	from, to := Prefixes(r)
	if from == to || to == "" {
		return true
	}

	rest, ok := strings.CutPrefix(path, from)
	return ok && Below(policy.Fold(to+rest), policy.Fold(to))
}

// SplitOrigin splits a URL into its origin and its path.
func SplitOrigin(at string) (origin, path string) {
	if at == "" || at[0] == '/' {
		return "", at
	}
	end := strings.Index(at, "://") + 3
	end += strings.IndexByte(at[end:], '/')
	return at[:end], at[end:]
}

// Below reports whether path equals prefix or is under it. prefix must not have a trailing slash.
func Below(path, prefix string) bool {
	return strings.HasPrefix(path, prefix) && (len(path) == len(prefix) || path[len(prefix)] == '/')
}
