package keyring

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

const redactedMark = "[redacted]"

// A run of 16 or more characters from a key's body is treated as a leak. A shorter run leaves too much of the
// seed unknown to brute-force, and file and key names such as iapk_us-east.key have only shorter runs.
var (
	secretWord = lazy.MustCompile(secretPrefix + "[^\\s\"'`,;/]*")
	secretRun  = lazy.MustCompile(`[0-9A-Za-z]{16,}`)
	tornWord   = lazy.MustCompile(`^iapk_([a-z2-7]{0,16}|[a-z2-7]{16}_[0-9A-Za-z]*)[^0-9A-Za-z]*$`)
)

// Redact hides every provisioning key in text so that the text can be displayed or logged. It also catches
// keys that are truncated, mistyped or split by whitespace. A complete key ID is kept, because it identifies
// the key and is not secret. Text that is already redacted is unchanged.
func Redact(text string) string {
	if !strings.Contains(text, secretPrefix) {
		return text
	}

	found := false
	text = secretWord.ReplaceAllStringFunc(text, func(word string) string {
		hidden := redactWord(word)
		found = found || hidden != word || tornWord.MatchString(word)
		return hidden
	})
	if !found {
		return text
	}

	// Redact the remaining fragments of a key that was split by whitespace.
	return secretRun.ReplaceAllStringFunc(text, func(run string) string {
		if strings.ContainsAny(run, base62Digits[:10]) && strings.ContainsAny(run, base62Digits[10:36]) &&
			strings.ContainsAny(run, base62Digits[36:]) {
			return redactedMark
		}
		return run
	})
}

// redactWord redacts a word that starts with the key prefix, if the word contains part of the secret.
// Trailing punctuation is kept.
func redactWord(word string) string {
	kept, rest := secretPrefix, word[len(secretPrefix):]
	if id := leadingID(rest); id != "" {
		kept, rest = kept+id+"_", rest[len(id):]
	}
	if !secretRun.MatchString(rest) {
		return word
	}
	return kept + redactedMark + rest[len(strings.TrimRight(rest, ".:)]}>!?\\")):]
}

// leadingID returns the key ID at the start of text, or "" if text does not start with a complete ID.
func leadingID(text string) string {
	if len(text) < secretIDLen || !validKeyID(text[:secretIDLen]) {
		return ""
	}
	// Too long to be an ID.
	if len(text) > secretIDLen && strings.IndexByte(base62Digits, text[secretIDLen]) >= 0 {
		return ""
	}
	return text[:secretIDLen]
}

// FindSecret reports whether text contains all or part of a provisioning key, that is, whether Redact would
// change it. It also returns the key's ID, or "" if the ID is unreadable.
func FindSecret(text string) (id string, found bool) {
	if Redact(text) == text {
		return "", false
	}
	for _, word := range secretWord.FindAllString(text, -1) {
		if id = leadingID(word[len(secretPrefix):]); id != "" {
			return id, true
		}
	}
	return "", true
}
