package collect

import (
	"crypto/sha256"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/internal/index"
)

// Any client chooses its paths, so these limits bound the memory that one request takes in the index.
const (
	hashedDepth  = 8   // leading segments of a path that each get a termPath
	maxDeepBytes = 128 // bytes after those segments that a termDeep holds
)

// endsSegment reports whether a byte ends a path segment. The path of a refused request may have parameters,
// as in "/invoices;jsessionid=".
func endsSegment(b byte) bool { return b == '/' || b == ';' }

// spellings returns the forms in which records may hold a path that a user has copied from a URL. A record
// has no query, and has the decoded path unless the request was refused for its path.
func spellings(asked string) []string {
	sent := asked
	if i := strings.IndexAny(asked, "?#"); i >= 0 {
		sent = asked[:i]
	}

	decoded, err := url.PathUnescape(sent)
	if err != nil {
		decoded = sent
	}
	return slices.Compact([]string{asked, sent, decoded})
}

// matchesPath reports whether a record's path is at or below any spelling of f.Path.
func (f *Filter) matchesPath(path string) bool {
	return slices.ContainsFunc(spellings(f.Path), func(asked string) bool { return isAtOrBelow(path, asked) })
}

// pathNeedle returns the needle for f.Path.
func (f *Filter) pathNeedle() needle {
	prefixes := spellings(f.Path)
	for i, asked := range prefixes {
		prefixes[i] = strings.TrimSuffix(asked, "/")
	}
	return needleOf(prefixes...)
}

// pathClause returns the index lookups for f.Path.
func (f *Filter) pathClause() (c clause) {
	for _, asked := range spellings(f.Path) {
		c = append(c, pathProbes(asked)...)
	}
	return c
}

// isAtOrBelow reports whether a record's path is asked, or is below it. pathProbes must select the same
// paths.
func isAtOrBelow(path, asked string) bool {
	rest, ok := strings.CutPrefix(path, strings.TrimSuffix(asked, "/"))
	return ok && path != "" && (rest == "" || endsSegment(rest[0]))
}

// addPath adds a termPath for a path and for each of its ancestors: "", "/a" and "/a/b" for "/a/b". A search
// then needs one lookup, however many different paths are below the path that it asks for. The segments after
// hashedDepth share a single termDeep.
func (l *termList) addPath(path string) {
	if path == "" {
		return
	}

	head, rest := splitPath(path)
	for i := range len(head) + 1 {
		if i == len(head) || endsSegment(head[i]) {
			l.end(appendPathHash(l.begin(termPath).bytes, head[:i]))
		}
	}
	if rest != "" {
		l.end(appendDeepPath(l.begin(termDeep).bytes, head, rest))
	}
}

// pathProbes returns the clause for the records whose path is asked, or is below it.
func pathProbes(asked string) clause {
	head, rest := splitPath(strings.TrimSuffix(asked, "/"))
	if rest == "" {
		return clause{exactly(termPath, string(appendPathHash(nil, head)))}
	}

	term := string(appendDeepPath([]byte{termDeep}, head, rest))
	return clause{{Range: index.Prefix(term), inexact: len(rest) >= maxDeepBytes,
		accept: func(found []byte) bool { return len(found) == len(term) || endsSegment(found[len(term)]) }}}
}

// splitPath splits a path after hashedDepth segments.
func splitPath(path string) (head, rest string) {
	depth := 0
	for i := range len(path) {
		if !endsSegment(path[i]) {
			continue
		}
		if depth == hashedDepth {
			return path[:i], path[i:]
		}
		depth++
	}
	return path, ""
}

// appendPathHash appends 64 bits of a cryptographic hash. Searches count the matches without reading them, so
// a client must not be able to find a path that has the hash of /admin.
func appendPathHash(b []byte, path string) []byte {
	sum := sha256.Sum256([]byte(path))
	return append(b, sum[:8]...)
}

func appendDeepPath(b []byte, head, rest string) []byte {
	return append(appendPathHash(b, head), rest[:min(len(rest), maxDeepBytes)]...)
}
