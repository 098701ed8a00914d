// Package sessionid creates session IDs that identify their browser, so that a sign-out can end all sessions
// of a browser without a list of them.
//
// An ID has 26 base32 characters. The first half is random. The second half is inherited from the browser's
// previous session, until the user signs out. An ID is not a secret and proves nothing by itself. The second
// half is a hash of a secret that only the browser has, so any proxy can tell that an ID belongs to a browser
// without knowing a key.
//
// A list of sessions in a cookie would be limited in size and readable only by the sign-in host. Two tabs
// that finish a first sign-in simultaneously count as different browsers.
package sessionid

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
)

const (
	length = 26
	half   = length / 2
)

// First returns the first ID of a new browser, and the secret that the browser must keep for Owns.
func First() (id, secret string) {
	secret = rand.Text()
	return rand.Text()[:half] + hash(secret), secret
}

// Owns reports whether the browser that holds secret has started the session.
func Owns(secret, id string) bool { return len(id) == length && Browser(id) == hash(secret) }

func hash(secret string) string {
	sum := sha256.Sum256([]byte("iapmesh/browser/v1 " + secret))
	return base32.StdEncoding.EncodeToString(sum[:])[:half]
}

// Next returns a new ID for the browser whose last session was previous. If previous is empty, the ID
// identifies a new browser.
func Next(previous string) string {
	id := rand.Text()[:length]
	if len(previous) != length {
		return id
	}
	return id[:half] + Browser(previous)
}

// Browser returns the part of id that all session IDs of one browser share. An ID in any other format is
// returned whole, so it matches no other ID.
func Browser(id string) string {
	if len(id) != length {
		return id
	}
	return id[half:]
}

// SameBrowser reports whether two sessions belong to the same browser.
func SameBrowser(a, b string) bool { return Browser(a) == Browser(b) }
