package spelling

import (
	"maps"
	"slices"
	"strings"
	"unicode"
)

const (
	minStem = 4 // minimum number of letters in a stem
	// minSlipWord is the minimum length of a word for a one-letter difference to count as a typo. Groups that
	// differ in a shorter word often both exist, such as db-ro and db-rw, or app-dev and app-dep.
	minSlipWord = 5
)

// endings lists the English suffixes that derive the names of teams, members and activities from one stem,
// longest first.
var endings = []string{"ment", "ing", "ion", "ial", "ies", "er", "or", "s", "e", "y"} // read-only

// KnownGroups returns a new set that contains the given groups. See [NewKnown] for anyCase.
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

// stemOf returns a key that is equal for groups of one provider that differ only in their word endings, such
// as okta/engineers and okta/engineering.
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

// Slip explains why a group name is probably misspelled, or returns "". It is more conservative than Doubt
// and Typo, and skips a name that could be a real group with a similar name, because its result is used for
// persistent warnings.
func (n Name) Slip(known *Known) string {
	if known.Has(n) {
		return ""
	}
	if known.Alike(n) != "" {
		return n.Doubt(known)
	}
	match := n.oneLetterFrom(known)
	if known.sameStem(n) == "" && (match == "" || mayBeSiblings(n.Text, match)) {
		return ""
	}
	return n.Typo(known)
}

// mayBeSiblings reports whether two groups that differ by one letter may both exist. This is the case if they
// differ in the provider, in a short word, or in the last letter of a word, such as projecta and projectb.
func mayBeSiblings(group, other string) bool {
	ours, theirs := wordsOf(group), wordsOf(other)
	for i := range min(len(ours), len(theirs)) {
		if a, b := ours[i], theirs[i]; a != b {
			return len(b) < minSlipWord || a[:len(a)-1] == b[:len(b)-1]
		}
	}
	return true
}
