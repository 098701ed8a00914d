package strictyaml

import (
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"

	"go.yaml.in/yaml/v4"
	"go.yaml.in/yaml/v4/plugin/loaderlimits"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// maxDepth limits how deeply a document may nest, whether by brackets or by indentation.
const maxDepth = 64

const noAliases = "anchors, aliases and merge keys are not allowed: repeat the values instead"

// parse returns the document's body, with line numbers relative to the file.
func (p part) parse() (*yaml.Node, error) {
	text, masked := mask(p.text)
	if masked && standIn.MatchString(p.text) {
		return nil, p.problem(1, 0, "the characters U+10FFF0 to U+10FFF3 are not allowed in this document")
	}

	depth := loaderlimits.New(loaderlimits.DepthFunc(func(depth int, _ *yaml.DepthContext) error {
		if depth > maxDepth {
			return fmt.Errorf("it is nested more than %d levels deep", maxDepth)
		}
		return nil
	}))

	if !strings.HasSuffix(text, "\n") {
		text += "\n"
	}
	loader, err := yaml.NewLoader(strings.NewReader(text), yaml.WithPlugin(depth))
	if err != nil {
		return nil, err
	}

	var doc, more yaml.Node
	if err := loader.Load(&doc); err != nil {
		return nil, p.explain(err)
	}
	// The parser stops after the first value, so a second Load is needed to detect trailing text.
	if err := loader.Load(&more); err == nil {
		return nil, p.problem(more.Line, more.Column, "unexpected text after the end of the document")
	} else if !errors.Is(err, io.EOF) {
		return nil, p.explain(err)
	}

	c := checker{part: p, masked: masked}
	if strings.Contains(text, "!") {
		for line := range strings.Lines(text) {
			c.lines = append(c.lines, []rune(line))
		}
	}
	return doc.Content[0], c.check(doc.Content[0])
}

// checker rejects the YAML features that this package does not allow.
type checker struct {
	part
	masked bool
	lines  [][]rune // set only if the text may contain a tag
}

func (c *checker) check(n *yaml.Node) error {
	switch {
	case n.Anchor != "" || n.Kind == yaml.AliasNode:
		return c.problem(n.Line, n.Column, noAliases)
	case n.Style&yaml.TaggedStyle != 0 || c.beginsWithTag(n):
		return c.problem(n.Line, n.Column, "tags are not allowed: put a value that begins with ! in quotes")
	}

	if c.masked {
		n.Value = unmask(n.Value, n.Style&yaml.DoubleQuotedStyle != 0)
	}
	for _, child := range n.Content {
		if err := c.check(child); err != nil {
			return err
		}
	}

	n.Line += c.line - 1
	seen := map[string]*yaml.Node{}
	for key := range pairs(n) {
		text := ""
		switch first := seen[key.Value]; {
		case key.Kind != yaml.ScalarNode:
			text = "a key must be a string: put a value that begins with { or [ in quotes"
		case key.Value == "<<" && key.Style == 0:
			text = noAliases
		case first != nil:
			text = fmt.Sprintf("the key %.60q at [%d:%d] is already defined at [%d:%d]", key.Value, key.Line,
				key.Column, first.Line, first.Column)
		default:
			seen[key.Value] = key
			continue
		}
		return &Problem{c.file, key.Line, key.Column, text}
	}
	return nil
}

// beginsWithTag reports whether n starts with the tag "!". The parser drops this tag, so "! admins" would be
// read as "admins".
func (c *checker) beginsWithTag(n *yaml.Node) bool {
	return n.Line > 0 && n.Line <= len(c.lines) && n.Column > 0 && n.Column <= len(c.lines[n.Line-1]) &&
		c.lines[n.Line-1][n.Column-1] == '!'
}

// The parser differs from YAML 1.2 and JSON in two ways. It treats U+0085, U+2028 and U+2029 as line breaks,
// so a comment could hide a field. It also rejects surrogate pairs such as \ud83d\ude00. Both are therefore
// masked with private-use characters before parsing, and restored in the parsed values.
const maskedBackslash = "\U0010FFF3"

var (
	standIn       = lazy.MustCompile(`(?i)[\x{10FFF0}-\x{10FFF3}]|\\U0010FFF[0-3]`)
	maskBreaks    = strings.NewReplacer("\u0085", "\U0010FFF0", "\u2028", "\U0010FFF1", "\u2029", "\U0010FFF2")
	unmaskBreaks  = strings.NewReplacer("\U0010FFF0", "\u0085", "\U0010FFF1", "\u2028", "\U0010FFF2", "\u2029")
	surrogatePair = lazy.MustCompile(`\\\\|\\u[dD][89abAB][[:xdigit:]]{2}\\u[dD][c-fC-F][[:xdigit:]]{2}`)
	maskedPair    = lazy.MustCompile(`(?:\x{10FFF3}u....){2}`)
)

func mask(text string) (_ string, changed bool) {
	masked := maskBreaks.Replace(text)
	if strings.Contains(masked, `\u`) {
		masked = surrogatePair.ReplaceAllStringFunc(masked, func(s string) string {
			if s == `\\` {
				return s
			}
			return strings.ReplaceAll(s, `\`, maskedBackslash)
		})
	}
	return masked, masked != text
}

func unmask(value string, escapes bool) string {
	return maskedPair.ReplaceAllStringFunc(unmaskBreaks.Replace(value), func(s string) string {
		if !escapes {
			return strings.ReplaceAll(s, maskedBackslash, `\`)
		}
		// Mask validated the digits.
		both, _ := strconv.ParseUint(strings.ReplaceAll(s, maskedBackslash+"u", ""), 16, 32)
		return string(utf16.DecodeRune(rune(both>>16), rune(both&0xFFFF)))
	})
}

// explain converts a parser error to a message that tells the user what to change.
func (p part) explain(err error) error {
	var e *yaml.LoadError
	if !errors.As(err, &e) {
		return p.problem(1, 0, "%v", err)
	}

	at, text := e.Mark, e.Message
	if e.ContextMark.Line > 0 && (e.Stage == yaml.ScannerStage || strings.Contains(e.ContextMsg, "flow")) {
		at = e.ContextMark // where the value or the open bracket begins
	}

	line := p.lineAt(at.Line)
	rest := string([]rune(line)[min(max(at.Column-1, 0), len([]rune(line))):])
	word, _, _ := strings.Cut(strings.NewReplacer(",", " ", "]", " ", "}", " ").Replace(rest), " ")
	switch failed := p.lineAt(e.Mark.Line); {
	case strings.Contains(text, "levels deep"):
	case strings.Contains("\n"+p.text, "\n<<<<<<< "):
		before, _, _ := strings.Cut("\n"+p.text, "\n<<<<<<< ")
		return p.problem(1+strings.Count(before, "\n"), 1, "resolve the merge conflict that begins here")
	case strings.HasPrefix(strings.TrimLeft(failed, " "), "\t") && e.Stage == yaml.ScannerStage &&
		!strings.Contains(e.ContextMsg, "quoted"):
		at, text = e.Mark, "indent with spaces, not with tabs"
	case strings.HasPrefix(line, "%"):
		text = "the only directive that is allowed is %YAML 1.2, before a document"
	case word != "" && strings.ContainsAny(word[:1], "*&!@`%"):
		text = fmt.Sprintf("put %.60s in quotes: without them, a value cannot begin with %s", word, word[:1])
	case strings.Contains(text, "mapping values are not allowed"):
		text = "unexpected \":\": check the indentation and the line above, or quote any value that contains \": \""
	case strings.Contains(text, "end of stream") && strings.Contains(e.ContextMsg, "quoted"):
		text = "this quote is not closed"
	case strings.Contains(text, "escape") || strings.Contains(text, "hexadecimal"):
		text += `: write \\ for a backslash, or use single quotes`
	case strings.Contains(text, "expected ',' or"):
		text = fmt.Sprintf("this bracket is not closed, or a comma is missing before line %d",
			p.line+e.Mark.Line-1)
	case strings.Contains(text, "expected ':'"):
		text = `a key needs a colon and a space after it, as in "name: value"`
	case strings.Contains(text, "expected key"), strings.Contains(text, "expected '-'"),
		strings.Contains(text, "document start"):
		text += ": check the indentation and the quotes"
	}
	return errors.Join(p.oddSpace(), p.problem(at.Line, at.Column, "%s", text))
}

func (p part) lineAt(number int) string {
	for line := range strings.Lines(p.text) {
		if number--; number == 0 {
			return strings.TrimSuffix(line, "\n")
		}
	}
	return ""
}

// oddSpace returns an error for the first invisible or space-like character in a line's indentation or next
// to its key's colon.
func (p part) oddSpace() error {
	number := 0
	for line := range strings.Lines(p.text) {
		number++
		column, indenting, colon := 0, true, false
		for i, r := range line {
			column++
			unusual := r > unicode.MaxASCII && (unicode.IsSpace(r) || unicode.Is(unicode.Cf, r))
			if unusual && (indenting || colon || strings.HasPrefix(line[i+len(string(r)):], ":")) {
				what := "an invisible character: remove it"
				if r == '\uFEFF' {
					what = "a byte order mark (BOM): remove it"
				} else if unicode.IsSpace(r) {
					what = "a no-break space or another special space: replace it with a normal one"
				}
				return p.problem(number, column, "%U is %s", r, what)
			}
			if r == '#' || colon {
				break
			}
			indenting, colon = indenting && (r == ' ' || r == '-'), r == ':'
		}
	}
	return nil
}
