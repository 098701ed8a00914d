package collect

import (
	"strings"

	"github.com/iapmesh/iapmesh/audit"
)

// A search for events also matches the text that the user sent. It only examines details, which every
// administrator may read. It never examines content, because the presence of a match would reveal the
// content.

// searchesEvents reports whether Text may match a substring of an event, which the index does not cover.
func (f *Filter) searchesEvents() bool { return f.Kind == Events && f.Text != "" }

// words is normalized text: lowercase, with single spaces between words.
type words string

func wordsOf(text string) words {
	return words(strings.Join(strings.Fields(strings.ToLower(text)), " "))
}

// isIn reports whether w occurs in an event's statement, command or file name, or equals its database process
// ID. Cancellation events also match by their event name.
func (w words) isIn(r *audit.Record) bool {
	if w == "" {
		return false
	}
	for _, name := range []string{"sql", "command", "path", "to"} {
		if text := r.Detail[name]; text != "" && strings.Contains(string(wordsOf(text)), string(w)) {
			return true
		}
	}

	// Do not match other event names: "prepare" or "fetch" would bury the statements that contain those words.
	event := r.Detail[audit.DetailEvent]
	if strings.Contains(string(w), "cancel") && strings.Contains(event, string(w)) {
		return true
	}
	return r.Detail["process"] == string(w)
}
