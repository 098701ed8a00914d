package spelling

import (
	"strings"
	"unicode/utf8"
)

// NewKnownFor is like NewKnown, for a set that will only be queried for the given names. AddUser then skips
// the accounts and addresses that resemble none of them, which in a large company is nearly all.
func NewKnownFor(names []Name, anyCase ...string) *Known {
	k := NewKnown(anyCase...)
	k.focus = &fingerprints{all: map[uint64]bool{}}

	for _, n := range names {
		if n.Kind != User && n.Kind != Email && (n.Kind != Group || !strings.Contains(n.Text, "@")) {
			continue
		}
		sum, letters := fingerprint(n.Text)
		k.focus.add(sum)
		for i, present := range letters {
			if present && n.Kind == Email {
				k.focus.add(sum - weight('a'+rune(i)))
			}
		}
	}
	return k
}

// Concerns reports whether a user's account or address can affect a query for the names that were passed to
// NewKnownFor. It has false positives, but no false negatives.
func (k *Known) Concerns(account, email string) bool {
	if k.focus == nil || len(k.focus.all) == 0 {
		return k.focus == nil
	}

	provider, _, _ := strings.Cut(account, "/")
	ofProvider, _ := fingerprint(provider)
	ofAccount, _ := fingerprint(account)
	ofEmail, letters := fingerprint(email)
	if k.focus.has(ofAccount) || k.focus.has(ofEmail) || k.focus.has(ofProvider+ofEmail) {
		return true
	}

	// Also try the address with each letter removed. If two addresses are one typo apart, removing at most one
	// letter from each gives them the same fingerprint.
	for i, present := range letters {
		if present && k.focus.has(ofEmail-weight('a'+rune(i))) {
			return true
		}
	}
	return false
}

// fingerprints is a set optimized for misses. It is queried about a dozen times per user, and rarely matches.
type fingerprints struct {
	all      map[uint64]bool
	prefixes [1 << 16]bool // indexed by the top 16 bits; avoids most map lookups
}

func (f *fingerprints) add(sum uint64) { f.all[sum], f.prefixes[sum>>48] = true, true }

func (f *fingerprints) has(sum uint64) bool { return f.prefixes[sum>>48] && f.all[sum] }

// fingerprint hashes the characters of the folded text regardless of their order, and reports which of the
// letters a to z it contains.
func fingerprint(text string) (sum uint64, letters [26]bool) {
	if strings.ContainsFunc(text, func(r rune) bool { return r >= utf8.RuneSelf }) {
		text = Name{Text: text}.folded().Text
	}

	for _, r := range text {
		if 'A' <= r && r <= 'Z' {
			r += 'a' - 'A'
		}
		switch {
		case 'a' <= r && r <= 'z':
			letters[r-'a'] = true
			sum += weight(r)
		case '0' <= r && r <= '9', r >= utf8.RuneSelf:
			sum += weight(r)
		}
	}
	return sum, letters
}

// weight hashes a character to 64 bits, so that sums of different characters rarely collide.
func weight(r rune) uint64 {
	const goldenRatio = 0x9e3779b97f4a7c15
	x := uint64(r) * goldenRatio
	return (x ^ x>>29) * x
}
