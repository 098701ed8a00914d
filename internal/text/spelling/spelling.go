// Package spelling finds mistakes in user names, group names, email addresses and domains. A rule with a
// misspelled name matches no one, so a misspelled deny rule silently has no effect. The package does no I/O.
package spelling

import (
	"fmt"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Kind is the type of a name, such as a group or an email address.
type Kind string

// The kinds of names.
const (
	Group  Kind = "group" // PROVIDER/GROUP
	User   Kind = "user"  // PROVIDER/SUBJECT
	Email  Kind = "email address"
	Domain Kind = "domain"
	// The pattern kinds are operands of Cedar's "like" operator.
	EmailPattern  Kind = "address pattern"
	DomainPattern Kind = "domain pattern"
	Claim         Kind = "value" // the value of a claim in a platform's token
)

// Name is a reference to a user, group, address or domain in a rule.
type Name struct {
	Kind Kind
	Text string
	// Exact indicates that Text is compared verbatim with a lowercase address or domain.
	Exact bool
}

// OfUser returns the Name for text that identifies a user. It is an account if text contains a slash, and an
// email address otherwise.
func OfUser(text string) Name {
	if strings.Contains(text, "/") {
		return Name{Kind: User, Text: text}
	}
	return Name{Kind: Email, Text: text}
}

// String returns the kind and the quoted text, with invisible characters escaped.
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
	wordQuotes = "\"`“”„‟‘‚‛«»‹›" // quotes that cannot be apostrophes
	domainText = `[\pL\pN_]([\pL\pM\pN_-]*[\pL\pM\pN_])?`
)

var (
	domainRule = lazy.MustCompile(`^` + domainText + `(\.` + domainText + `)*$`)
	localRule  = lazy.MustCompile("^[\\pL\\pM\\pN.!#$%&'+/=?^_`{|}~-]+$")
	bracketed  = lazy.MustCompile(`^[^<>@]*<([^<>]*)>$`)
	// typeset reverses the typographic substitutions that word processors and input methods make in an address.
	typeset = strings.NewReplacer("’", "'", "‐", "-", "‑", "-", "–", "-", "—", "-", "＠", "@", "．", ".", "。", ".")
)

// Check returns an Invalid error if the text is not a valid name of its kind. The error suggests the correct
// spelling where possible.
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

// visible removes invisible characters, and replaces other whitespace with plain spaces. It keeps joiners,
// variation selectors and the ideographic space after a non-ASCII character, because Persian, emoji and
// Japanese need them.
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

// trim removes the spaces and quotes around text. It keeps the quotes around an inner word, as in Team
// "Blue".
func trim(text string) string {
	text = strings.TrimSpace(text)
	inner := strings.Trim(text, quotes)
	if strings.ContainsAny(inner, wordQuotes) {
		return text
	}
	// A possessive, as in owners'.
	if rest, ok := strings.CutPrefix(text, inner); ok && (rest == "'" || rest == "’") {
		return text
	}
	if strings.HasPrefix(text, inner) && strings.Contains(inner, " '") {
		return text
	}
	return strings.TrimSpace(inner)
}

// address removes the decoration that mail clients put around an email address.
func address(text string) string {
	text = strings.Trim(typeset.Replace(text), ",;. '")
	if m := bracketed.FindStringSubmatch(text); m != nil {
		text = m[1]
	}
	return strings.TrimPrefix(text, "mailto:")
}

// Lower converts only ASCII letters to lowercase, as policies do.
func Lower(text string) string {
	return strings.Map(func(r rune) rune {
		if r >= 'A' && r <= 'Z' {
			return r + 'a' - 'A'
		}
		return r
	}, text)
}
