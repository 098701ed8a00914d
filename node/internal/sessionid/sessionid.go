// Package sessionid creates session IDs that identify their browser, so that a sign-out can end all sessions
// of a browser without a list of them.
//
// An ID has 26 base32 characters. The first half is random. The second half is inherited from the browser's
// previous session, until the user signs out. An ID is not a secret and proves nothing by itself.
package sessionid

import "crypto/rand"

const (
	length = 26
	half   = length / 2
)

// Next returns a new ID for the browser whose last session was previous. If previous is empty, the ID starts
// a new browser.
func Next(previous string) string {
	id := rand.Text()[:length]
	if len(previous) != length {
		return id
	}
	return id[:half] + Browser(previous)
}

// Browser returns the part that the IDs of one browser have in common. An ID that did not come from Next
// shares it with no other ID.
func Browser(id string) string {
	if len(id) != length {
		return id
	}
	return id[half:]
}

// SameBrowser reports whether two sessions belong to the same browser.
func SameBrowser(a, b string) bool { return Browser(a) == Browser(b) }
