package names

import (
	"fmt"
	"slices"
	"strings"
)

// Users follow hints without reading the manual, so a hint must never grant more access than the user
// intended. These lists are read-only.
var (
	// wide lists the keys and values of mesh.yaml that allow more requests or disable a protection. They are
	// suggested only for a one-letter typo.
	wide = []string{"allow", "allow_paths", "authenticated", "exact_paths", "forward", "forward_agent",
		"command_line", "forward_remote", "frame_origins", "plaintext", "public", "self_approval", "serve",
		"trusted_origins", "trusted_proxies"}
	// negations lists the prefixes and suffixes that turn a word into its opposite.
	negations = []string{"no", "not", "non", "never", "un", "dis", "disable", "deny", "denied", "block",
		"blocked", "except", "exclude", "excluded", "unless", "without", "skip", "ignore"}
	// allUsers lists common synonyms for "authenticated", and refusals lists common synonyms for "deny".
	allUsers = []string{"everyone", "everybody", "all", "all_users", "any_user", "signed_in", "logged_in"}
	refusals = []string{"disallow", "forbid", "block", "refuse", "reject"}
)

// public is the rule key that allows access without sign-in. It is never suggested.
const public = "anyone"

// maxListed is the maximum number of known words that an error lists.
const maxListed = 20

// Suggest returns a suffix for an error about an unknown word. The suffix names the closest known word (":
// did you mean …?") or, if none is close, lists the known words if there are few (": expected one of …"). It
// avoids suggesting a word that widens access, or the opposite of what was written.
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

// Guess is like [Suggest], but returns "" if no known word is close.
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

// GuessTypo is like [Guess], but suggests only a word that is one edit away. Use it for product names, where
// a larger difference usually means another product, as with gitlab and github.
func GuessTypo(word string, known []string) string {
	lower := strings.ToLower(word)
	if best := nearest(lower, known); best != "" && editDistance(lower, strings.ToLower(best)) <= 1 {
		return Guess(word, known)
	}
	return ""
}

// GuessType is like [GuessTypo], for a type of object such as "routes" or "Route". It also recognizes the
// terms that the console and the manual use for a type, such as "applications".
func GuessType(word string, known []string) string {
	singular := func(s string) string { return strings.TrimSuffix(strings.ToLower(s), "s") }

	typeName := singular(word)
	switch typeName {
	case "app", "application":
		typeName = "route"
	case "idp", "provider", "identity-provider":
		typeName = "identityprovider"
	case "administrator":
		typeName = "admin"
	case "resource":
		typeName = "all"
	}

	if i := slices.IndexFunc(known, func(k string) bool { return singular(k) == typeName }); i >= 0 {
		return fmt.Sprintf(": did you mean %q?", known[i])
	}
	return GuessTypo(word, known)
}

// nearest returns the closest known word that differs in at most half of the letters, or "" if there is none.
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

// mayWiden reports whether guess could grant more access than the user intended with word.
func mayWiden(word, guess string) bool {
	distance := editDistance(word, guess)
	if guess == public || slices.Contains(wide, guess) && distance > 1 {
		return true
	}
	// The word is the opposite of the guess if removing a negation brings it closer to the guess.
	for _, negation := range negations {
		for _, rest := range []string{strings.TrimPrefix(word, negation), strings.TrimSuffix(word, negation)} {
			if distance > 1 && editDistance(rest, guess) < distance {
				return true
			}
		}
	}
	return false
}
