package peerpool

import (
	"net/http"
	"strings"
)

// Refusal is a proxy's statement that it should not serve a relayed request for a reason of its own, such as
// its disk or its clock. It travels in the response's HeaderRelay, as in "stale retry route". A proxy sends
// it only to a sender that asks for it, because release 0.8 discards every response with that header.
type Refusal struct {
	Code   string // the code of the proxy's answer, CodeStopping or CodeWrongClock
	Action Action
	Scope  Scope
}

// Codes of a proxy that still serves requests if no neighbor does.
const (
	CodeStopping   = "stopping"
	CodeWrongClock = "wrong_clock"
)

// Action tells the sender what to do with the request. In every case, later requests should avoid the proxy.
type Action string

const (
	// Declined means that the proxy has not looked at the request, and will serve it if no neighbor does.
	Declined Action = "declined"
	// Retry means that another proxy may receive the request. If none serves it, the response is the answer.
	Retry Action = "retry"
	// Final means that the response is the answer.
	Final Action = "final"
)

// Scope tells the sender which requests should avoid the proxy.
type Scope string

// The scopes of a Refusal.
const (
	ThisRoute Scope = "route"
	AllRoutes Scope = "node"
)

// AddTo puts the refusal into the headers of a response.
func (r Refusal) AddTo(h http.Header) {
	h.Set(HeaderRelay, r.Code+" "+string(r.Action)+" "+string(r.Scope))
}

// RefusalIn returns the refusal in the headers of a response, if there is one.
func RefusalIn(h http.Header) (Refusal, bool) {
	words := strings.Fields(h.Get(HeaderRelay))
	if len(words) < 3 {
		return Refusal{}, false
	}
	return Refusal{Code: words[0], Action: Action(words[1]), Scope: Scope(words[2])}, true
}
