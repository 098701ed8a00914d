package strictyaml

import (
	"fmt"
	"iter"
	"strings"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// part is the text of one document, starting at its first line that is neither empty nor a comment.
type part struct {
	file string
	line int
	text string
	size int // the size that counts toward Limits.Document
}

// problem returns a Problem, converting line from a position in the part to a position in the file.
func (p part) problem(line, column int, format string, args ...any) *Problem {
	return &Problem{p.file, p.line + max(line, 1) - 1, column, fmt.Sprintf(format, args...)}
}

// fileText decodes a file, and checks its characters and sizes, which requires no parsing.
func fileText(file string, data []byte, limits Limits) (string, error) {
	if len(data) > limits.File {
		return "", fmt.Errorf("%s: too long (%d bytes; the limit is %d)", file, len(data), limits.File)
	}

	text := string(usertext.Decode(data))

	line, column := 1, 0
	for i, r := range text {
		column++
		switch {
		case r == '\n':
			line, column = line+1, 0
		case r == 0, r == utf8.RuneError && !strings.HasPrefix(text[i:], string(utf8.RuneError)):
			return "", &Problem{file, line, column, "not UTF-8: save the file as UTF-8"}
		case r < ' ' && r != '\t', r == 0xFFFE, r == 0xFFFF:
			return "", &Problem{file, line, column, fmt.Sprintf("remove the control character %U", r)}
		}
	}

	documents := 0
	for p := range parts(file, text) {
		documents++
		if p.size > limits.Document {
			return "", p.problem(1, 0, "the document is too large (%d bytes; the limit is %d): shorten its "+
				"lists, or split it",
				p.size, limits.Document)
		}
	}
	if limits.Documents > 0 && documents > limits.Documents {
		return "", fmt.Errorf("%s: too many documents (%d; the limit is %d): %s", file, documents, limits.Documents,
			limits.Fewer)
	}
	return text, nil
}

// parts splits a file into documents at "---" and "...". This needs no parser, because YAML allows neither at
// the start of a line inside a value. It skips documents that contain only comments, and the %YAML directive.
func parts(file, text string) iter.Seq[part] {
	return func(yield func(part) bool) {
		var p part // p.line is 0 between documents
		number, begin, at := 0, 0, 0
		end := func() bool {
			done := p
			done.text, p = text[begin:at], part{}
			return done.line == 0 || yield(done)
		}

		for line := range strings.Lines(text) {
			number++
			content := line
			if isMarker(line) {
				if !end() {
					return
				}
				content = line[len("---"):]
			}
			content = strings.Trim(content, " \t\n")
			if p.line == 0 && content != "" && content[0] != '#' && !strings.HasPrefix(line, "%YAML 1.") {
				p, begin = part{file: file, line: number}, at
			}
			if p.line != 0 {
				p.size += sizeOf(content)
			}
			at += len(line)
		}
		end()
	}
}

func isMarker(line string) bool {
	return (strings.HasPrefix(line, "---") || strings.HasPrefix(line, "...")) &&
		(len(line) == 3 || line[3] == ' ' || line[3] == '\t' || line[3] == '\n')
}

// sizeOf returns how much an unindented line counts toward a document's size. Layout does not count, so that
// a resource that fits a limit as JSON also fits it as YAML.
func sizeOf(content string) int {
	if content == "" {
		return 0
	}
	if content[0] != '#' {
		return len(strings.TrimPrefix(content, "- ")) + 1
	}
	// A line that looks like a comment may actually close a quoted string from an earlier line, and continue
	// with more values. Count each possible value as the shortest list element, "a,".
	if quote := strings.IndexAny(content, `"'`); quote >= 0 {
		rest := content[quote:]
		return 2 * (strings.Count(rest, ",") + strings.Count(rest, "[") + strings.Count(rest, "{"))
	}
	return 0
}
