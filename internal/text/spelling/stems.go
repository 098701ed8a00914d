package spelling

import (
	"maps"
	"slices"
	"strings"
	"unicode"
)

const (
	minStem = 4 // letters that remain of a word
	// Groups that differ in a shorter word are often both real: db-ro and db-rw, app-dev and app-dep.
	minSlipWord = 5
)

// endings are those by which English makes a team, a member and an activity of one word, the longest first.
var endings = []string{"ment", "ing", "ion", "ial", "ies", "er", "or", "s", "e", "y"} // never written

// KnownGroups is NewKnown with these groups.
func KnownGroups(groups map[string]bool, anyCase ...string) *Known {
	k := NewKnown(anyCase...)
	for _, g := range slices.Sorted(maps.Keys(groups)) {
		k.Add(Group, g)
	}
	return k
}

// wordsOf splits a group, without its provider, into runs of letters and digits in lower case.
func wordsOf(group string) []string {
	_, name, _ := strings.Cut(strings.ToLower(group), "/")
	return strings.FieldsFunc(name, func(r rune) bool { return !unicode.In(r, unicode.L, unicode.M, unicode.N) })
}

// stemOf is the same for groups of one provider that differ only in the endings of their words, as
// okta/engineers and okta/engineering do.
func stemOf(group string) string {
	words := wordsOf(group)
	for i, word := range words {
		words[i] = withoutEndings(word)
	}
	provider, _, _ := strings.Cut(group, "/")
	return provider + "/" + strings.Join(words, " ")
}

func withoutEndings(word string) string {
	for _, ending := range endings {
		if stem, ok := strings.CutSuffix(word, ending); ok && len(stem) >= minStem {
			return withoutEndings(stem)
		}
	}
	return word
}

// Slip is Doubt or Typo for a group, but only where the two names are unlikely to be both real. It is for a
// warning that lasts.
func (n Name) Slip(known *Known) string {
	if known.Has(n) {
		return ""
	}
	if known.Alike(n) != "" {
		return n.Doubt(known)
	}
	meant := n.oneLetterFrom(known)
	if known.sameStem(n) == "" && (meant == "" || mayBeSiblings(n.Text, meant)) {
		return ""
	}
	return n.Typo(known)
}

// mayBeSiblings reports whether groups that differ by one letter do so in the provider, in a short word, or
// in the last letter of a word, as projecta and projectb do.
func mayBeSiblings(group, other string) bool {
	ours, theirs := wordsOf(group), wordsOf(other)
	for i := range min(len(ours), len(theirs)) {
		if a, b := ours[i], theirs[i]; a != b {
			return len(b) < minSlipWord || a[:len(a)-1] == b[:len(b)-1]
		}
	}
	return true
}
