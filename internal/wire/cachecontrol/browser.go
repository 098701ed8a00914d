package cachecontrol

import (
	"mime"
	"net/http"
	"path"
	"slices"
	"strings"
)

// FetchDest is the request header in which a browser says what it will do with the response
// (https://www.w3.org/TR/fetch-metadata/).
const FetchDest = "Sec-Fetch-Dest"

// MakePersonal is like MakePrivate, for the response to a signed-in user's browser. It also keeps the browser
// from showing the response after a sign-out (docs/decisions/0146). It is idempotent.
//
// Pages, documents and data get no-store. Nothing weaker works: Back ignores no-cache and max-age, and
// Vary: Cookie misses a sign-out on another host. Assets, such as scripts and images, stay cached, but a
// browser that opens an asset's URL as a page must ask the server.
func MakePersonal(h http.Header, status int, keep Overrides, r *http.Request) {
	if keep.has(cacheControl, h[cacheControl]) {
		return
	}

	switch vary := h["Vary"]; {
	case isDocument(h, status, r):
		forbidStoring(h)
	case r.Header[FetchDest] == nil, has(vary, FetchDest):
	case len(vary) == 0 && status == http.StatusNotModified: // a new Vary would replace the stored one
	default:
		h["Vary"] = append(slices.Clip(vary), FetchDest)
	}
	MakePrivate(h, status, keep)
}

// isDocument reports whether a response is a page, a document or data, rather than an asset.
func isDocument(h http.Header, status int, r *http.Request) bool {
	mediaType := first(h["Content-Type"])

	switch dest := first(r.Header[FetchDest]); dest {
	case "script", "style", "font", "image", "audio", "video", "track", "manifest", "xslt",
		"worker", "sharedworker", "serviceworker", "audioworklet", "paintworklet":
		return false
	case "empty": // a script's request or a prefetch, which can be for anything
		if mediaType == "" && status == http.StatusNotModified {
			mediaType = mime.TypeByExtension(path.Ext(r.URL.Path))
		}
		return !isAssetType(mediaType)
	case "": // a program, or an old browser
		return strings.HasPrefix(first(r.Header["Accept"]), "text/html") ||
			mediaType != "" && !isAssetType(mediaType)
	}
	return true
}

// isAssetType reports whether a Content-Type is for a script, a style sheet, a font, an image or media.
func isAssetType(contentType string) bool {
	mediaType, _, _ := strings.Cut(contentType, ";")
	kind, subtype, _ := strings.Cut(strings.ToLower(strings.TrimSpace(mediaType)), "/")

	switch kind {
	case "font", "image", "audio", "video":
		return true
	case "text", "application":
		subtype = strings.TrimPrefix(subtype, "x-")
		return subtype == "javascript" || subtype == "css" || subtype == "wasm" ||
			strings.HasPrefix(subtype, "font-")
	}
	return false
}

// forbidStoring replaces the directives that let a cache store a response with no-store.
func forbidStoring(h http.Header) {
	switch lines := h[cacheControl]; {
	case has(lines, "no-store"):
	case has(lines, "no-transform"):
		h[cacheControl] = []string{privateNoStore + ", no-transform"}
	default:
		h[cacheControl] = []string{privateNoStore}
	}
}

// has reports whether a header's comma-separated lines contain an element.
func has(lines []string, element string) bool {
	for d := range directives(lines) {
		if strings.EqualFold(d, element) {
			return true
		}
	}
	return false
}

func first(lines []string) string {
	if len(lines) == 0 {
		return ""
	}
	return lines[0]
}
