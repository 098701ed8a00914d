package policy

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	maxText = 64 << 10 // bytes in one Cedar text, or in one item excluding its emails
	// maxNesting limits the depth of brackets and ifs, because cedar-go's parser is recursive and a stack
	// overflow cannot be recovered.
	maxNesting = 64
	maxUnary   = 4 // consecutive ! and - operators, as in Cedar's reference implementation
	// maxNodes limits the AST nodes in a condition, because validation cost grows faster than the size of the
	// text.
	maxNodes = 4096
)

// checkCaps rejects Cedar text that could overload the parser, and must run before parsing. In invalid Cedar
// it may misjudge where strings begin and end. That is safe, because the parser stops at the first bad token.
func checkCaps(text string) error {
	if len(text) > maxText {
		return fault.New(fault.Invalid, "too large (%d bytes; the limit is %d): split it into several "+
			"Policy resources",
			len(text), maxText)
	}

	depth, ifs, unary, line := 0, 0, 0, 1
	for i := 0; i < len(text); i++ {
		c := text[i]
		switch {
		case c == '\n':
			line++
			continue
		case c == ' ' || c == '\t' || c == '\r':
			continue
		case c == '!' || c == '-':
			if unary++; unary > maxUnary {
				return fault.New(fault.Invalid, "line %d: more than %d ! or - in a row", line, maxUnary)
			}
			continue
		case c == '/' && strings.HasPrefix(text[i:], "//"):
			if end := strings.IndexByte(text[i:], '\n'); end >= 0 {
				i += end - 1
			} else {
				i = len(text)
			}
			continue
		}

		unary = 0
		switch {
		case c == '"':
			for i++; i < len(text) && text[i] != '"'; i++ {
				if text[i] == '\\' {
					i++
				} else if text[i] == '\n' {
					line++
				}
			}
		case c == '(' || c == '[' || c == '{':
			depth++
		case c == ')' || c == ']' || c == '}':
			depth--
		case c == ';':
			depth, ifs = 0, 0
		case c == 'i' && strings.HasPrefix(text[i:], "if") && (i == 0 || !wordByte(text[i-1])) &&
			(i+2 >= len(text) || !wordByte(text[i+2])):
			ifs++ // an if has no closing token, so count all ifs in the policy
		}

		if depth+ifs > maxNesting {
			return fault.New(fault.Invalid, "line %d: nested deeper than %d", line, maxNesting)
		}
	}
	return nil
}

func wordByte(c byte) bool {
	return c == '_' || c >= '0' && c <= '9' || c >= 'A' && c <= 'Z' || c >= 'a' && c <= 'z'
}
