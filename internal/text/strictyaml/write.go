package strictyaml

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// FromJSON converts JSON to equivalent YAML, preserving the order of fields. A multi-line string stays
// multi-line, even if a line ends with a space, so that a diff shows which lines changed.
func FromJSON(data []byte) ([]byte, error) {
	if len(data) == 0 {
		return nil, nil
	}
	w := writer{in: json.NewDecoder(bytes.NewReader(data))}
	w.in.UseNumber()
	if err := w.value("", false); err != nil {
		return nil, fault.New(fault.Internal, "write YAML: %w", err)
	}
	return w.out.Bytes(), nil
}

type writer struct {
	in  *json.Decoder
	out bytes.Buffer
}

// maxKey is the longest key that YAML allows without the "?" indicator.
const maxKey = 1024

// value writes the next value and ends its line. Any further lines are prefixed with indent.
func (w *writer) value(indent string, afterKey bool) error {
	token, err := w.in.Token()
	if err != nil {
		return err
	}

	open, nested := token.(json.Delim)
	if nested && w.in.More() {
		return w.entries(open, indent, afterKey)
	}

	if afterKey {
		w.out.WriteByte(' ')
	}
	switch v := token.(type) {
	case json.Delim:
		end, err := w.in.Token()
		fmt.Fprintf(&w.out, "%v%v\n", v, end)
		return err
	case string:
		w.text(v, indent)
	case nil:
		w.out.WriteString("null\n")
	default:
		fmt.Fprintln(&w.out, v)
	}
	return nil
}

func (w *writer) entries(open json.Delim, indent string, afterKey bool) error {
	lead := ""
	if afterKey {
		lead = "\n" + indent
	}

	for ; w.in.More(); lead = indent {
		head := "- "
		if open == '{' {
			token, err := w.in.Token()
			if err != nil {
				return err
			}
			key, _ := token.(string)
			if head = oneLine(key) + ":"; len(head) > maxKey {
				head = "? " + oneLine(key) + "\n" + indent + ":"
			}
		}
		w.out.WriteString(lead + head)
		if err := w.value(indent+"  ", open == '{'); err != nil {
			return err
		}
	}

	_, err := w.in.Token()
	return err
}

func (w *writer) text(text, indent string) {
	body, ended := strings.CutSuffix(text, "\n")
	// Use a quoted string instead of a block scalar if the text starts with whitespace, which makes the
	// indentation ambiguous, or ends with empty lines, which an editor would change.
	if indent == "" || !strings.Contains(text, "\n") || body == "" || strings.ContainsAny(body[:1], " \t\n") ||
		strings.HasSuffix(body, "\n") || !printable(body, "\n\t") {
		w.out.WriteString(oneLine(text) + "\n")
		return
	}

	if ended {
		w.out.WriteString("|\n")
	} else {
		w.out.WriteString("|-\n")
	}

	for line := range strings.SplitSeq(body, "\n") {
		if line != "" {
			w.out.WriteString(indent + line)
		}
		w.out.WriteByte('\n')
	}
}

// needsQuotes matches strings that YAML 1.1 or 1.2 would misread without quotes: indicators, reserved words,
// numbers, times and dates.
var needsQuotes = lazy.MustCompile(`^[-?:,\[\]{}&*!|>'"%@ ` + "`" + `]|^\.\.\.|[#\\]|: |[: ]$|` +
	`(?i:^(null|~|true|false|yes|no|on|off|y|n|<<|=|\+?\.(inf|nan))$|` +
	`^\+?(0[xob][-+0-9a-f_]+|[0-9_]*\.?[0-9_]*(e[-+]?[0-9]+)?|[0-9_]+(:[0-5]?[0-9])+(\.[0-9_]*)?)$|` +
	`^[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}($|[t ]))`)

func oneLine(text string) string {
	if !printable(text, "") || needsQuotes.MatchString(text) {
		return strconv.Quote(text) // Go's escapes are also valid in YAML
	}
	return text
}

func printable(text, allowed string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool {
		return !strconv.IsPrint(r) && !strings.ContainsRune(allowed, r)
	})
}
