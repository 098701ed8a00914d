package main

import (
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/docs"
)

// field is a row of a table in docs/configuration.md.
type field struct{ kind, defaultText, rule string }

var (
	code = regexp.MustCompile("`([^`]+)`")
	link = regexp.MustCompile(`\[([^\]]+)\]\([^)]+\)`)
)

// about returns the description of a kind, taken from its introductory paragraph in docs/configuration.md.
func about(kind string) string {
	_, text, _ := strings.Cut(docs.Configuration(), "\n### "+kind+"\n\n")
	text, _, _ = strings.Cut(text, "\n\n")
	if strings.HasPrefix(text, "|") {
		text = ""
	}
	text = link.ReplaceAllString(strings.ReplaceAll(text, "\n", " "), "$1")
	return strings.TrimSpace(text + " The attributes are the fields of `kind: " + kind + "` in mesh.yaml.")
}

// describe parses the documentation of a kind's fields from docs/configuration.md. The result is keyed by
// path, such as "upstreams[].url". The keys of allow and deny items have the prefix "items.".
func describe(kind string) map[string]field {
	_, text, _ := strings.Cut(docs.Configuration(), "\n### "+kind+"\n")
	out, table := map[string]field{}, ""
	for line := range strings.Lines(text) {
		if strings.HasPrefix(line, "## ") || strings.HasPrefix(line, "### ") {
			break // start of the next kind's section
		}

		cells := strings.Split(link.ReplaceAllString(line, "$1"), "|")
		for i, c := range cells {
			cells[i] = strings.TrimSpace(c)
		}

		var f field
		switch {
		case len(cells) == 1:
			table = "" // end of the table
			continue
		case table == "":
			table = cells[1] // header row
			continue
		case table == "field" && len(cells) == 6:
			f = field{cells[2], cells[3], cells[4]}
		case table == "key" && len(cells) == 4:
			f = field{rule: cells[2]}
		default:
			continue
		}

		for _, name := range code.FindAllStringSubmatch(cells[1], -1) {
			if table == "key" {
				name[1] = "items." + name[1]
			}
			out[name[1]] = f
		}
	}
	return out
}

// text returns the attribute description for the field, including its default.
func (f field) text() string {
	switch f.defaultText {
	case "", "required", "none":
		return f.rule
	}
	return strings.TrimSpace(f.rule + " (default: " + f.defaultText + ")")
}
