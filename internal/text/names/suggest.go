package names

import (
	"fmt"
	"slices"
	"strings"
)

// People follow a hint without reading the manual, so no hint may lead to more access than they have written.
// These lists are never written.
var (
	// wide are the keys and values of mesh.yaml that let more requests in, or turn a protection off. They are
	// suggested only for a slip of one letter.
	wide = []string{"allow", "allow_paths", "authenticated", "exact_paths", "forward", "forward_agent",
		"command_line", "forward_remote", "frame_origins", "plaintext", "public", "self_approval", "serve",
		"trusted_origins", "trusted_proxies"}
	// negations turn a word into its opposite, before or after it.
	negations = []string{"no", "not", "non", "never", "un", "dis", "disable", "deny", "denied", "block",
		"blocked", "except", "exclude", "excluded", "unless", "without", "skip", "ignore"}
	// allUsers are what people write for "authenticated", and refusals for "deny".
	allUsers = []string{"everyone", "everybody", "all", "all_users", "any_user", "signed_in", "logged_in"}
	refusals = []string{"disallow", "forbid", "block", "refuse", "reject"}
)

// public is the key of a rule that needs no sign-in. It is never suggested.
const public = "anyone"

// maxListed is the number of known words that an error lists.
const maxListed = 20

// Suggest completes an error about an unknown word: it names the nearest known one (": did you mean …?") or,
// where none is near, the few that there are (": known are …"). It does not guess at a word that widens
// access, nor at the opposite of what was written.
func Suggest(word string, known []string) string {
	if hint := Guess(word, known); hint != "" || len(known) == 0 || len(known) > maxListed {
		return hint
	}

	listed := slices.Clone(known)
	if i := slices.Index(listed, public); i >= 0 {
		listed[i] += " (no sign-in)"
	}
	return ": expected one of " + strings.Join(listed, ", ")
}

// Guess is like [Suggest], but returns nothing if no known word is near.
func Guess(word string, known []string) string {
	lower := strings.ToLower(word)
	switch best := nearest(lower, known); {
	case slices.Contains(allUsers, lower) && slices.Contains(known, "authenticated"):
		return ": did you mean \"authenticated\", for all signed-in users?"
	case slices.Contains(refusals, lower) && slices.Contains(known, "deny"):
		return `: did you mean "deny"?`
	case best != "" && !mayWiden(lower, strings.ToLower(best)):
		return fmt.Sprintf(": did you mean %q?", best)
	}
	return ""
}

// nearest returns the known word that differs least, in at most half of the letters; empty if there is none.
func nearest(lower string, known []string) (best string) {
	if len(lower) > Max {
		return ""
	}
	distance := (len(lower)+1)/2 + 1
	for _, k := range known {
		if d := editDistance(lower, strings.ToLower(k)); d < distance {
			best, distance = k, d
		}
	}
	return best
}

// mayWiden reports whether the guess could give more access than the word was meant to.
func mayWiden(word, guess string) bool {
	distance := editDistance(word, guess)
	if guess == public || slices.Contains(wide, guess) && distance > 1 {
		return true
	}
	// The word is the opposite of the guess if it comes closer without a negation.
	for _, not := range negations {
		for _, rest := range []string{strings.TrimPrefix(word, not), strings.TrimSuffix(word, not)} {
			if distance > 1 && editDistance(rest, guess) < distance {
				return true
			}
		}
	}
	return false
}
