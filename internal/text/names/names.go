// Package names validates user-chosen names, and suggests corrections for misspelled words.
package names

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Max is the maximum length of a name in bytes, which is the same as for a DNS label.
const Max = 63

// Valid returns an error unless name is safe to use in a SPIFFE path, a DNS name and a file name. A valid
// name has 1 to 63 bytes, and consists of a-z and 0-9, with dots, dashes and underscores allowed in between.
// The what argument describes the name in the error message.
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

// ValidRegion returns an error unless region is a lowercase DNS label.
func ValidRegion(region string) error {
	if strings.ContainsAny(region, "._") {
		return fault.New(fault.Invalid, "region %.80q: use lower-case letters, digits and dashes", region)
	}
	return Valid("region", region)
}

// Near reports whether word is within two edits of name, ignoring case. At most half of the word's letters
// may differ.
func Near(word, name string) bool {
	return len(word) <= Max &&
		editDistance(strings.ToLower(word), strings.ToLower(name)) <= min(2, (len(word)+1)/2)
}

// editDistance returns the Levenshtein distance between a and b, in bytes.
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
