//go:build linux

package harness

import (
	"os"
	"strings"
	"testing"
)

// WriteFile writes a file with mode 0600.
func WriteFile(t testing.TB, name, content string) {
	t.Helper()
	if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

// WriteJoined writes the concatenation of the files in parts to path.
func WriteJoined(t testing.TB, path string, parts ...string) {
	t.Helper()
	var all []byte
	for _, part := range parts {
		data, err := os.ReadFile(part)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, data...)
	}
	if err := os.WriteFile(path, all, 0o600); err != nil {
		t.Fatal(err)
	}
}

// ReplaceInFile replaces the first occurrence of a text in a file, and fails the test if there is none.
func ReplaceInFile(t *testing.T, file, old, with string) {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil || !strings.Contains(string(text), old) {
		t.Fatalf("%s does not contain the text to replace, %q (read error: %v)", file, old, err)
	}
	WriteFile(t, file, strings.Replace(string(text), old, with, 1))
}
