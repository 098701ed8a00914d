package spelling

import (
	"cmp"
	"slices"
	"strings"
	"unicode"
)

// Closest returns the known name that n probably misspells, meaning that the two differ only in case,
// punctuation, word endings or a single letter. It returns "" if there is none, or if n itself is known.
func (k *Known) Closest(n Name) string {
	if k.Has(n) {
		return ""
	}
	if match := cmp.Or(k.Alike(n), k.sameStem(n)); match != "" {
		return match
	}

	match := n.oneLetterFrom(k)
	if areSiblings(n.Text, match) {
		return ""
	}
	return match
}

// Closest is like [Known.Closest], for other names such as tools or path segments. It compares them like
// groups.
func Closest(text string, candidates []string) string {
	known := NewKnown()
	for _, name := range candidates {
		known.Add(Group, "/"+name)
	}
	return strings.TrimPrefix(known.Closest(Name{Kind: Group, Text: "/" + text}), "/")
}

// areSiblings reports whether two names differ only in short words of equal length. Such names are usually
// both intended, like team-a and team-b, or get_key and set_key.
func areSiblings(a, b string) bool {
	const short = 3
	isSeparator := func(r rune) bool { return !unicode.IsLetter(r) }
	return slices.EqualFunc(strings.FieldsFunc(a, isSeparator), strings.FieldsFunc(b, isSeparator),
		func(x, y string) bool { return x == y || len(x) == len(y) && len(x) <= short })
}
