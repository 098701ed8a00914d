package offline

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Refusal returns the cutoff list entry that tells every proxy that a provider refused to refresh one of a
// browser's sign-ins. The entry's name is not a valid session ID, so the entry blocks no token.
func Refusal(provider, sessionID string, signedInAt time.Time) Cutoff {
	return Cutoff{Name: "refused/" + provider + "/" + sessionid.Browser(sessionID), CheckedUntil: signedInAt}
}

// Refused reports whether a provider has refused a sign-in that the session's browser made at or after since.
func Refused(view *state.View, provider, sessionID string, since time.Time) bool {
	name := hash(Refusal(provider, sessionID, since).Name)
	return slices.ContainsFunc(view.SignInCutoffs(shardOf(name)).GetEntries(),
		func(e *iapmeshv1.SignInCutoff) bool { return e.Name == name && e.CheckedUntil >= since.Unix() })
}
