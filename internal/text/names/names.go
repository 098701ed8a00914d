// Package names holds the rules for the names that people choose, and suggests a known word for a misspelled
// one.
package names

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Max is the longest name in bytes: as long as a DNS label may be.
const Max = 63

// Valid refuses what cannot be part of a SPIFFE path, a DNS name or a file name. A name has 1 to 63 bytes of
// a-z and 0-9, and dots, dashes and underscores between them. what says which name it is, for the error.
func Valid(what, name string) error {
	if name == "" {
		return fault.New(fault.Invalid, "%s: is required", what)
	}
	if len(name) > Max {
		return fault.New(fault.Invalid, "%s: too long (%d bytes; the limit is %d)", what, len(name), Max)
	}
	for i := range len(name) {
		c := name[i]
		alnum := 'a' <= c && c <= 'z' || '0' <= c && c <= '9'
		inner := i > 0 && i < len(name)-1 && (c == '.' || c == '-' || c == '_')
		if !alnum && !inner {
			return fault.New(fault.Invalid,
				"%s %q: use lower-case letters and digits, with dot, dash or underscore between them", what, name)
		}
	}
	return nil
}

// ValidRegion refuses a region that is not a lower-case DNS label.
func ValidRegion(region string) error {
	if strings.ContainsAny(region, "._") {
		return fault.New(fault.Invalid, "region %.80q: use lower-case letters, digits and dashes", region)
	}
	return Valid("region", region)
}

// Near reports whether a word differs from a name in at most two letters and in at most half, ignoring case.
func Near(word, name string) bool {
	return len(word) <= Max &&
		editDistance(strings.ToLower(word), strings.ToLower(name)) <= min(2, (len(word)+1)/2)
}

// editDistance is Levenshtein's, by bytes.
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			cost := diagonal
			if a[i] != b[j] {
				cost++
			}
			diagonal = row[j+1]
			row[j+1] = min(cost, row[j]+1, row[j+1]+1)
		}
	}
	return row[len(b)]
}
