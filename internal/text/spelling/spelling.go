// Package spelling finds mistakes in the names of users and groups, and in e-mail addresses and domains. A
// rule with such a name matches nobody, so a deny rule keeps nobody out. It does no I/O.
package spelling

import (
	"fmt"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Kind is what a name stands for.
type Kind string

// The kinds of names.
const (
	Group  Kind = "group" // PROVIDER/GROUP
	User   Kind = "user"  // PROVIDER/SUBJECT
	Email  Kind = "email address"
	Domain Kind = "domain"
	// Of Cedar's like.
	EmailPattern  Kind = "address pattern"
	DomainPattern Kind = "domain pattern"
	Claim         Kind = "value" // of a claim in a platform's token
)

// Name is one place where a text names somebody.
type Name struct {
	Kind Kind
	Text string
	// Exact says that the text is compared, as it is, with an address or domain in lower case.
	Exact bool
}

// OfUser is the name for what somebody typed to name a user: an account if it has a slash, else an address.
func OfUser(text string) Name {
	if strings.Contains(text, "/") {
		return Name{Kind: User, Text: text}
	}
	return Name{Kind: Email, Text: text}
}

// String shows invisible characters as escapes.
func (n Name) String() string {
	return fmt.Sprintf("%s %s", n.Kind, quote(n.Text))
}

func quote(text string) string {
	if strings.ContainsFunc(text, invisible) {
		return fmt.Sprintf("%+.120q", text)
	}
	return fmt.Sprintf("%.120q", text)
}

const (
	quotes     = "\"'`“”„‟‘’‚‛«»‹›"
	wordQuotes = "\"`“”„‟‘‚‛«»‹›" // without those that are apostrophes, too
	domainText = `[\pL\pN_]([\pL\pM\pN_-]*[\pL\pM\pN_])?`
)

var (
	domainRule = lazy.MustCompile(`^` + domainText + `(\.` + domainText + `)*$`)
	localRule  = lazy.MustCompile("^[\\pL\\pM\\pN.!#$%&'+/=?^_`{|}~-]+$")
	bracketed  = lazy.MustCompile(`^[^<>@]*<([^<>]*)>$`)
	// typeset undoes what word processors and input methods do to an address.
	typeset = strings.NewReplacer("’", "'", "‐", "-", "‑", "-", "–", "-", "—", "-", "＠", "@", "．", ".", "。", ".")
)

// Check refuses a text that cannot be a name of its kind, and gives the right spelling where there is one.
// Errors: Invalid.
func (n Name) Check() error {
	right := trim(visible(n.Text))
	switch n.Kind {
	case Group, User:
		if provider, rest, ok := strings.Cut(right, "/"); ok {
			right = trim(provider) + "/" + trim(rest)
			if trim(rest) == "*" {
				return n.refuse("* is not a wildcard here: list the names")
			}
		}
	case Email:
		right = address(right)
		local, domain, _ := strings.Cut(right, "@")
		if (local == "" || local == "*") && domainRule.MatchString(domain) {
			return n.refuse("an address cannot contain wildcards: write domains: [%s] or, in Cedar, "+
				"principal.domain == %q",
				domain, domain)
		}
		if !localRule.MatchString(local) || !domainRule.MatchString(domain) {
			return n.refuse("must be one address without wildcards, such as ana@example.com")
		}
	case Domain:
		if right = strings.TrimPrefix(address(right), "@"); !domainRule.MatchString(right) {
			return n.refuse("must be one domain without wildcards, such as example.com")
		}
	case EmailPattern:
		right = strings.Trim(typeset.Replace(right), ",; ")
	case DomainPattern:
		if right = strings.Trim(typeset.Replace(right), ",; "); strings.Contains(right, "@") {
			return n.refuse("a domain cannot contain @: compare principal.email instead")
		}
	case Claim:
	}
	switch {
	case right != n.Text:
		return n.refuse("it contains stray quotes, spaces or other characters: write %s",
			quote(right))
	case n.Exact && Lower(right) != right:
		return n.refuse("Cedar policies see addresses and domains in lower case: write %q", Lower(right))
	}
	return nil
}

func (n Name) refuse(format string, args ...any) error {
	return fault.New(fault.Invalid, "%s: %s", n, fmt.Sprintf(format, args...))
}

func invisible(r rune) bool {
	const blankBraille = '\u2800'
	return (r < ' ' || r > '~') && (r == blankBraille || unicode.IsSpace(r) ||
		unicode.In(r, unicode.Cc, unicode.Cf, unicode.Variation_Selector,
			unicode.Other_Default_Ignorable_Code_Point))
}

// visible removes what is not seen, and makes plain spaces of the others. Joiners, variation selectors and
// the ideographic space stay after a character outside ASCII: Persian, emoji and Japanese need them.
func visible(text string) string {
	var before rune
	return strings.Map(func(r rune) rune {
		needed := before > unicode.MaxASCII &&
			(r == '\u200c' || r == '\u200d' || r == '\u3000' || unicode.Is(unicode.Variation_Selector, r))
		before = r
		switch {
		case needed || !invisible(r):
			return r
		case unicode.IsSpace(r):
			return ' '
		}
		return -1
	}, text)
}

// trim removes spaces and quotes around a text. It keeps the quotes of a word within it: Team "Blue".
func trim(text string) string {
	text = strings.TrimSpace(text)
	inner := strings.Trim(text, quotes)
	if strings.ContainsAny(inner, wordQuotes) {
		return text
	}
	if rest, ok := strings.CutPrefix(text, inner); ok && (rest == "'" || rest == "’") { // the owners'
		return text
	}
	if strings.HasPrefix(text, inner) && strings.Contains(inner, " '") {
		return text
	}
	return strings.TrimSpace(inner)
}

// address removes what mail programs put around an address.
func address(text string) string {
	text = strings.Trim(typeset.Replace(text), ",;. '")
	if m := bracketed.FindStringSubmatch(text); m != nil {
		text = m[1]
	}
	return strings.TrimPrefix(text, "mailto:")
}

// Lower changes only ASCII letters, as policies do.
func Lower(text string) string {
	return strings.Map(func(r rune) rune {
		if r >= 'A' && r <= 'Z' {
			return r + 'a' - 'A'
		}
		return r
	}, text)
}
