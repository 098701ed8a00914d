package shell_test

import (
	"math/rand/v2"
	"os/exec"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
)

func TestQuotesOnlyWhereNeeded(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ got, want string }{
		{shell.Quote("okta/ana+1@example.com"), "okta/ana+1@example.com"},
		{shell.Quote("--routes=env=prod,team=a"), "--routes=env=prod,team=a"},
		{shell.Quote("auth0/auth0|5f7c"), "'auth0/auth0|5f7c'"},
		{shell.Quote("*.example.com"), "'*.example.com'"},
		{shell.Quote("=ls"), "'=ls'"},
		{shell.Quote("Zoë"), "'Zoë'"},
		{shell.Quote("a\x1b[2J"), `"$(printf 'a\033\1332J')"`},
		{shell.Quote("a\x00"), `"$(printf 'a\357\277\275')"`}, // not "a", which is another name
		{shell.Join("ssh", "it's", ""), `ssh 'it'\''s' ''`},
		{shell.Operand("a-b"), "a-b"},
		{shell.Operand("-a b"), "-- '-a b'"},
	} {
		if tc.got != tc.want {
			t.Errorf("got %s, want %s", tc.got, tc.want)
		}
	}
}

func TestShellsReadQuotedWordsUnchanged(t *testing.T) {
	t.Parallel()
	words := []string{"", "~", "~root", "a=~", "#a", "=sh", "-n", "-\t", "%s\t", "{a,b}", "*", "!!", "a\nb", "a\n\n", "$(echo)"}
	pieces := append(strings.Split("ab1 '\"\\$`|&;<>()[]{}*?!#~=%^-,:/\t\n\r\x01\x1b\x7fé\u00a0\u202e", ""), "\xff")
	random := rand.New(rand.NewPCG(125, 0))
	for range 500 {
		var word strings.Builder
		for range 1 + random.IntN(6) {
			word.WriteString(pieces[random.IntN(len(pieces))])
		}
		words = append(words, word.String())
	}

	for _, name := range []string{"sh", "bash", "zsh"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if _, err := exec.LookPath(name); err != nil {
				t.Skipf("%s is not installed", name)
			}

			cmd := exec.CommandContext(t.Context(), name)
			cmd.Dir = t.TempDir()
			cmd.Stdin = strings.NewReader(`printf '%s\0' ` + shell.Join(words...))
			out, err := cmd.Output()
			got := strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
			if err != nil || len(got) != len(words) {
				t.Fatalf("the shell read %d arguments (error: %v), want %d", len(got), err, len(words))
			}

			for i, word := range words {
				quoted := shell.Quote(word)
				if escape.Line(quoted) != quoted {
					t.Errorf("Quote(%q) = %q, want only printable characters", word, quoted)
				}

				// A shell older than POSIX.1-2024 reads $'\n' literally.
				body := strings.TrimRight(word, "\n")
				literal := body + strings.Repeat(`$\n`, len(word)-len(body))
				if got[i] != word && (name != "sh" || got[i] != literal) {
					t.Errorf("Quote(%q) = %s, which the shell reads as %q", word, quoted, got[i])
				}
			}
		})
	}
}
