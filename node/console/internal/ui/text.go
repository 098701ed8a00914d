package ui

import (
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
)

// Capitalize makes text printable and capitalizes it, unless it starts with a name like ana@example.com.
func Capitalize(text string) string {
	first, size := utf8.DecodeRuneInString(text)
	firstWord, _, _ := strings.Cut(text, " ")
	if size == 0 || strings.ContainsAny(strings.TrimSuffix(firstWord, "."), "@/.-#") {
		return escape.Lines(text)
	}
	return string(unicode.ToUpper(first)) + escape.Lines(text[size:])
}

// Sentence turns the message of an error or a warning into a printable sentence.
func Sentence(text string) string {
	if !strings.HasSuffix(text, ".") && !strings.HasSuffix(text, "?") {
		text += "."
	}
	return Capitalize(replaceDurations(text, configedit.CompactDuration))
}

type integer interface{ ~int | ~uint32 | ~uint64 }

// Number formats a number as 1,234,567.
func Number[N integer](n N) string {
	text := strconv.FormatUint(uint64(n), 10)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// Count formats a quantity, such as "1 node" or "2,000 proxies".
func Count[N integer](n N, what string) string { return Number(n) + " " + phrase.Noun(n, what) }

// Plural returns the singular or plural form that agrees with n.
func Plural[N integer](n N, one, more string) string {
	if n == 1 {
		return one
	}
	return more
}

// List formats items as "a, b and c". It shortens a list of more than five.
func List(all []string) string {
	const most = 5
	if len(all) > most {
		all = append(all[:most-1:most-1], Number(len(all)-most+1)+" others")
	}
	if len(all) < 2 {
		return strings.Join(all, "")
	}
	return strings.Join(all[:len(all)-1], ", ") + " and " + all[len(all)-1]
}

// MaxDetail is the maximum number of bytes of untrusted text, such as a path, shown in a table row.
const MaxDetail = 200

// Clip truncates text to MaxDetail bytes.
func Clip(text string) string { return phrase.Clip(text, MaxDetail) }
