package cachecontrol

import (
	"net/http"
	"slices"
	"strconv"
	"strings"
)

// Widened compares two versions of a route's response_headers. It returns the sorted names of the headers in
// after that let shared caches store protected responses. It omits a header that is also in before with
// lifetimes that are at least as long. before may be nil.
func Widened(before, after map[string]string) (names []string) {
	oldHeaders, newHeaders := sharingHeaders(before), sharingHeaders(after)
	for name := range after {
		canonical := http.CanonicalHeaderKey(name)
		if value, ok := newHeaders[canonical]; ok && !sameOrShorter(value, oldHeaders[canonical]) {
			names = append(names, name)
		}
	}

	slices.Sort(names)
	return names
}

// sharingHeaders returns the headers that permit shared caching and survive [MakePrivate]. If Cache-Control
// is overridden, a CDN-specific header survives even without public or s-maxage.
func sharingHeaders(responseHeaders map[string]string) map[string]string {
	found := OverridesIn(responseHeaders)
	if found[cacheControl] == "" {
		return found
	}

	for name, value := range responseHeaders {
		name = http.CanonicalHeaderKey(name)
		if targetsCDN(name) && value != "" && value != "0" && !forbidsSharing([]string{value}) {
			found[name] = value
		}
	}
	return found
}

// sameOrShorter reports whether a header has the same directives as its old value, with no longer lifetime.
// It may add restrictions. Dropping a directive is not safe: without s-maxage, a longer max-age may apply.
func sameOrShorter(value, old string) bool {
	sorted := func(line string) []string { return slices.Sorted(directives([]string{strings.ToLower(line)})) }
	oldList := sorted(old)
	newList := slices.DeleteFunc(sorted(value), func(directive string) bool {
		return onlyRestricts(directive) && !slices.Contains(oldList, directive)
	})

	return slices.EqualFunc(newList, oldList, func(directive, oldDirective string) bool {
		name, argument, _ := strings.Cut(directive, "=")
		oldName, oldArgument, _ := strings.Cut(oldDirective, "=")
		seconds, err := strconv.ParseUint(argument, 10, 64)
		oldSeconds, oldErr := strconv.ParseUint(oldArgument, 10, 64)
		return directive == oldDirective || name == oldName && err == nil && oldErr == nil && seconds <= oldSeconds
	})
}

// onlyRestricts reports whether adding a lowercase directive to public or s-maxage can only restrict caching.
func onlyRestricts(directive string) bool {
	restrictions := []string{"must-revalidate", "proxy-revalidate", "no-cache", "no-transform"}
	return slices.Contains(restrictions, directive)
}
