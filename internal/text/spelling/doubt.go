package spelling

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"unicode"

	"golang.org/x/text/unicode/norm"
)

// Known is a set of existing names, with constant-time lookups.
type Known struct {
	exact    map[Name]bool
	alike    map[Name]string   // the first name added for each folded name
	accounts map[string]string // by PROVIDER/ADDRESS in lower case
	stems    map[string]string // the first group added for each stem; see stemOf
	ofUsers  map[string]bool   // the groups that AddUser has added, as given
	anyCase  []string
	focus    *fingerprints // see NewKnownFor; nil if any name may be queried

	lastDomain string // the domain in the last call to AddUser; most users share it
}

// NewKnown returns an empty set. Groups of the providers in anyCase match case-insensitively.
func NewKnown(anyCase ...string) *Known {
	return &Known{exact: map[Name]bool{}, alike: map[Name]string{}, accounts: map[string]string{},
		stems: map[string]string{}, ofUsers: map[string]bool{}, anyCase: anyCase}
}

// Add adds a name to the set.
func (k *Known) Add(kind Kind, text string) {
	n := k.compared(Name{Kind: kind, Text: text})
	if text == "" || k.exact[n] {
		return
	}
	k.exact[n] = true
	if folded := n.folded(); k.alike[folded] == "" {
		k.alike[folded] = n.Text
	}
	if kind == Group && len(text) <= maxTypo {
		stem := stemOf(text)
		k.stems[stem] = cmp.Or(k.stems[stem], n.Text)
	}
}

// sameStem returns a known group that differs from n only in its word endings, or "" if there is none.
func (k *Known) sameStem(n Name) string {
	if n.Kind != Group || len(n.Text) > maxTypo || k.Alike(n) != "" { // Doubt handles Alike matches
		return ""
	}
	return k.stems[stemOf(n.Text)]
}

// AddUser adds a user's account, email address, domain and groups.
func (k *Known) AddUser(account, email string, groups []string) {
	provider, _, _ := strings.Cut(account, "/")
	_, domain, _ := strings.Cut(email, "@")
	if domain != k.lastDomain {
		k.lastDomain = domain
		k.Add(Domain, domain)
	}
	for _, g := range groups {
		if !k.ofUsers[g] { // most groups repeat, and this lookup is much cheaper than Add
			k.ofUsers[g] = true
			k.Add(Group, g)
		}
	}
	if !k.Concerns(account, email) {
		return
	}

	k.Add(User, account)
	k.Add(Email, email)
	if email != "" {
		k.accounts[Lower(provider+"/"+email)] = account
	}
}

// Has reports whether a rule that contains n would match a known name.
func (k *Known) Has(n Name) bool { return k.exact[k.compared(n)] }

// Alike returns a known name that differs from n only in case, punctuation, spaces or Unicode normalization,
// or "" if there is none.
func (k *Known) Alike(n Name) string {
	if match := k.alike[n.folded()]; match != k.compared(n).Text {
		return match
	}
	return ""
}

// Equivalent reports whether two names are equal apart from how Unicode encodes them, such as with composed
// or decomposed accents.
func Equivalent(a, b string) bool { return norm.NFC.String(a) == norm.NFC.String(b) }

// AccountOf returns the account of the user that n identifies as PROVIDER/ADDRESS, or "" if it is unknown.
func (k *Known) AccountOf(n Name) string { return k.accounts[Lower(n.Text)] }

// compared returns n normalized the way policies compare it.
func (k *Known) compared(n Name) Name {
	provider, _, _ := strings.Cut(n.Text, "/")
	if (n.Kind == Email || n.Kind == Domain) && !n.Exact ||
		n.Kind == Group && slices.Contains(k.anyCase, provider) {
		n.Text = Lower(n.Text)
	}
	return Name{Kind: n.Kind, Text: n.Text}
}

// folded returns n with only its letters and digits, in lowercase.
func (n Name) folded() Name {
	return Name{Kind: n.Kind, Text: strings.Map(func(r rune) rune {
		if r >= 'a' && r <= 'z' || unicode.In(r, unicode.L, unicode.M, unicode.N) {
			return unicode.ToLower(r)
		}
		return -1
	}, norm.NFKC.String(n.Text))}
}

// Doubt explains why a name that passes Check is probably a mistake, or returns "" if it looks right. known
// holds the names of existing users.
func (n Name) Doubt(known *Known) string {
	if known.Has(n) {
		return ""
	}

	similar, account := known.Alike(n), known.AccountOf(n)
	switch {
	case similar != "" && strings.EqualFold(similar, n.Text):
		return fmt.Sprintf("%s: no known user has it, and names are case-sensitive: did "+
			"you mean %s?", n, quote(similar))
	case similar != "":
		return fmt.Sprintf("%s: no known user has it: did you mean %+.120q?", n, similar)
	case n.Kind == User && account != "":
		return fmt.Sprintf("%s: the user with this address has a different account: did you mean %s?", n,
			quote(account))
	}
	if why := n.oddity(); why != "" {
		return fmt.Sprintf("%s: %s", n, why)
	}
	return ""
}

// maxTypo is the maximum length of a name for which Typo tries every one-letter edit.
const maxTypo = 100

// Typo is like Doubt, for a group, address or domain that differs from a known one by one missing, extra,
// wrong or swapped letter, or a group that differs in its word endings. Such a name is often correct, so
// report it only once, when it is first written.
func (n Name) Typo(known *Known) string {
	if len(known.exact) == 0 || known.Has(n) {
		return ""
	}
	match := cmp.Or(known.sameStem(n), n.oneLetterFrom(known))
	if match == "" {
		return ""
	}
	return fmt.Sprintf("%s: no known user has it: did you mean %s?", n, quote(match))
}

// Misspelling combines Doubt and Typo, but omits the guesses that are often wrong. It also returns the known
// name that n seems to mean, if there is one.
func (n Name) Misspelling(known *Known) (why, meant string) {
	if why := n.Doubt(known); why != "" {
		return why, cmp.Or(known.Alike(n), known.AccountOf(n))
	}

	why = n.Typo(known)
	if why == "" {
		return "", ""
	}
	meant = cmp.Or(known.sameStem(n), n.oneLetterFrom(known))
	if n.Kind == Group && slices.Equal(longWords(n.Text), longWords(meant)) {
		return "", "" // siblings, such as team-a and team-b
	}
	return why, meant
}

// longWords returns the words of a name that have more than two letters, in lowercase.
func longWords(text string) []string {
	words := strings.FieldsFunc(strings.ToLower(text), func(r rune) bool { return !unicode.IsLetter(r) })
	return slices.DeleteFunc(words, func(word string) bool { return len(word) <= 2 })
}

// oneLetterFrom returns a known name that differs from n by one letter, or "" if there is none.
func (n Name) oneLetterFrom(known *Known) (match string) {
	text := n.folded().Text
	if n.Kind != Group && n.Kind != Email && n.Kind != Domain || len(text) > maxTypo {
		return ""
	}

	var buffer []byte // reused, because 10,000 addresses need millions of lookups
	try := func(before, middle, after string) {
		if match == "" {
			buffer = append(append(append(buffer[:0], before...), middle...), after...)
			match = known.alike[Name{Kind: n.Kind, Text: string(buffer)}]
		}
	}

	const letters = "abcdefghijklmnopqrstuvwxyz"
	for i := range len(text) + 1 {
		before, rest := text[:i], text[i:]
		letter := rest != "" && rest[0] >= 'a' && rest[0] <= 'z'
		if letter {
			try(before, "", rest[1:])
		}
		if letter && len(rest) > 1 {
			try(before, rest[1:2]+rest[:1], rest[2:])
		}
		for c := range len(letters) {
			try(before, letters[c:c+1], rest)
			if letter {
				try(before, letters[c:c+1], rest[1:])
			}
		}
	}
	return match
}

// oddity describes a feature of n that is rare in real names, or returns "" if n has none.
func (n Name) oddity() string {
	qualified, mail := n.Kind == Group || n.Kind == User, n.Kind == Email || n.Kind == Domain
	provider, rest, _ := strings.Cut(n.Text, "/")

	switch {
	case strings.Contains(n.Text, "${") || strings.Contains(n.Text, "{{"):
		return "it looks like a placeholder that was not filled in"
	case qualified && strings.Contains(n.Text, "*"):
		return "* is not a wildcard here: it matches only a name with a *"
	case qualified && (strings.TrimRight(n.Text, ",;") != n.Text || n.listsSeveral()):
		return "the comma or semicolon is treated as part of the name"
	case qualified && strings.Contains(" "+rest, " "+provider+"/"):
		return "the provider appears twice, and the second one is treated as part of the name"
	case n.Kind == Email && rest != "":
		return "an email address does not take a PROVIDER/ prefix"
	case mail && strings.ContainsAny(n.Text, "?%"):
		return "? and % are not wildcards here"
	case mail && !strings.Contains(n.Text[strings.LastIndex(n.Text, "@")+1:], "."):
		return "the domain has no dot, and must be the whole domain, such as example.com"
	case strings.ContainsFunc(n.Text, lookalike) && n.mixesScripts():
		return fmt.Sprintf("it mixes Latin letters with look-alike characters: %+.120q", n.Text)
	case mail && Lower(n.Text) != strings.ToLower(n.Text):
		return fmt.Sprintf("letters outside A to Z are case-sensitive: did you mean %q?", strings.ToLower(n.Text))
	}
	return ""
}

// listsSeveral reports whether n looks like a list of names, with the provider repeated after a comma or
// semicolon.
func (n Name) listsSeveral() bool {
	provider, rest, _ := strings.Cut(strings.ReplaceAll(n.Text, " ", ""), "/")
	return strings.Contains(rest, ","+provider+"/") || strings.Contains(rest, ";"+provider+"/")
}

func (n Name) mixesScripts() bool {
	for word := range strings.FieldsFuncSeq(n.Text, func(r rune) bool { return !unicode.IsLetter(r) }) {
		if strings.ContainsFunc(word, lookalike) &&
			strings.ContainsFunc(word, func(r rune) bool { return r <= unicode.MaxASCII }) {
			return true
		}
	}
	return false
}

func lookalike(r rune) bool {
	return r > unicode.MaxASCII && unicode.In(r, unicode.Cyrillic, unicode.Greek) || r >= 'Ａ' && r <= 'ｚ'
}
