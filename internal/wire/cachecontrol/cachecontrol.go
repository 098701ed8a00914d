// Package cachecontrol rewrites response headers so that shared caches, such as CDNs, do not store the
// response (RFC 9111, RFC 9213), and so that browsers do not show it after a sign-out. The caller decides
// which responses are private.
package cachecontrol

import (
	"iter"
	"net/http"
	"strings"
)

const (
	cacheControl = "Cache-Control"
	nginxExpires = "X-Accel-Expires"

	privateNoStore = "private, no-store"
)

// Overrides maps canonical header names to values with which an administrator explicitly allows shared
// caching. It may be nil.
type Overrides map[string]string

// OverridesIn returns the caching headers in a route's response_headers that contain public or s-maxage, and
// neither private nor no-store.
func OverridesIn(responseHeaders map[string]string) (found Overrides) {
	for name, value := range responseHeaders {
		name, lines := http.CanonicalHeaderKey(name), []string{value}
		if name != cacheControl && !targetsCDN(name) || !AllowsSharing(lines) || forbidsSharing(lines) {
			continue
		}

		if found == nil {
			found = Overrides{}
		}
		found[name] = strings.TrimSpace(value)
	}
	return found
}

func (o Overrides) has(name string, lines []string) bool {
	value, ok := o[name]
	return ok && len(lines) == 1 && strings.TrimSpace(lines[0]) == value
}

// MakePrivate forbids shared caches from storing a response. For example, "public, max-age=60" becomes
// "private, max-age=60". It is idempotent.
//
// If Cache-Control matches its value in keep, no header is changed. Any other matching header in keep
// preserves only that header.
func MakePrivate(h http.Header, status int, keep Overrides) {
	if keep.has(cacheControl, h[cacheControl]) {
		return
	}

	for name, lines := range h {
		if !targetsCDN(name) || keep.has(name, lines) {
			continue
		}
		if value := withoutCDNCaching(name, lines); value != "" {
			h[name] = []string{value}
		} else {
			delete(h, name)
		}
	}

	switch lines := h[cacheControl]; {
	case len(lines) == 1 && (lines[0] == "private" || lines[0] == "no-store" || lines[0] == privateNoStore):
	case len(lines) == 0 && status == http.StatusNotModified && len(h["Expires"]) == 0:
		// The headers of a 304 replace the stored headers (RFC 9111 §4.3.4). The browser's copy is already
		// private, and adding Cache-Control would erase its max-age or no-cache.
	default:
		h[cacheControl] = []string{private(lines)}
	}
}

// private returns the directives in lines, made private. It joins them into one Cache-Control line, because
// some caches read only the first or the last line.
func private(lines []string) string {
	kept := append(make([]string, 0, 8), "private")
	for d := range directives(lines) {
		// private="Set-Cookie" would let a cache store the rest of the response.
		if !named(d, "public") && !named(d, "s-maxage") && !named(d, "private") {
			kept = append(kept, d)
		}
	}
	return strings.Join(kept, ", ")
}

// targetsCDN reports whether name is a header that some shared cache obeys instead of Cache-Control, such as
// CDN-Cache-Control or a vendor's variant like Cloudflare-CDN-Cache-Control. The name must be in canonical
// form.
func targetsCDN(name string) bool {
	return strings.HasSuffix(name, "-"+cacheControl) ||
		name == "Surrogate-Control" || name == "Edge-Control" || name == nginxExpires
}

// withoutCDNCaching returns the new value of a CDN-specific header, or "" to remove the header. A value that
// forbids caching is kept, because the CDN may be configured to ignore Cache-Control.
func withoutCDNCaching(name string, lines []string) string {
	if name == nginxExpires && len(lines) == 1 && lines[0] == "0" {
		return "0"
	}

	for d := range directives(lines) {
		if named(d, "content") || named(d, "dca") { // these enable Edge Side Includes
			return "no-store, " + d
		}
	}
	if forbidsSharing(lines) {
		return "no-store"
	}
	return ""
}

// AllowsSharing reports whether the lines of a caching header contain public or s-maxage.
func AllowsSharing(lines []string) bool {
	for d := range directives(lines) {
		if named(d, "public") || named(d, "s-maxage") {
			return true
		}
	}
	return false
}

func forbidsSharing(lines []string) bool {
	return has(lines, "private") || has(lines, "no-store")
}

// named reports whether a directive has the given name, with or without an argument.
func named(directive, name string) bool {
	own, _, _ := strings.Cut(directive, "=")
	return strings.EqualFold(strings.TrimSpace(own), name)
}

// directives yields the directives of a header as they are written.
func directives(lines []string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, rest := range lines {
			for rest != "" {
				var d string
				d, rest = cutDirective(rest)
				if d != "" && !yield(d) {
					return
				}
			}
		}
	}
}

// cutDirective splits a line at the first comma outside quotes. A directive with an unclosed quote is
// dropped, because caches disagree on where it ends.
func cutDirective(line string) (directive, rest string) {
	quoted := false
	for i := 0; i < len(line); i++ {
		switch {
		case line[i] == '"':
			quoted = !quoted
		case line[i] == '\\' && quoted:
			i++
		case line[i] == ',' && !quoted:
			return strings.TrimSpace(line[:i]), line[i+1:]
		}
	}

	if quoted {
		_, rest, _ = strings.Cut(line[strings.LastIndexByte(line, '"'):], ",")
		return "", rest
	}
	return strings.TrimSpace(line), ""
}
