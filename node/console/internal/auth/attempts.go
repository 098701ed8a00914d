package auth

import (
	"net/http"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

const (
	// attemptCookie holds a browser's newest attempt, even one that is too large for a numbered cookie.
	attemptCookie = "__Host-iapmesh_console_attempt"
	attemptLife   = 10 * time.Minute

	// Each attempt is also copied to a numbered cookie, so that several tabs can sign in at once. Any site can
	// make a browser start sign-ins, so these cookies must stay well below the server's header limit.
	attemptSlots = 8
	maxSlotSize  = 1600
)

// attempt is a sign-in in progress. The browser stores it in a signed cookie.
type attempt struct {
	Question login.Question `json:"q"`
	Return   string         `json:"r"`
	Expires  int64          `json:"exp"`
}

func slotCookie(n uint32) string { return attemptCookie + "_" + strconv.Itoa(int(n%attemptSlots)) }

// attemptCookies returns the names of all cookies that can hold an attempt.
func attemptCookies() []string {
	names := []string{attemptCookie}
	for i := range uint32(attemptSlots) {
		names = append(names, slotCookie(i))
	}
	return names
}

// saveAttempt stores a new attempt in the browser.
func (h *Handler) saveAttempt(r *web.Request, q login.Question, returnTo string) error {
	a := attempt{Question: q, Return: returnTo, Expires: r.Now().Add(attemptLife).Unix()}
	value, err := session.Sign(r.NodeID, h.cfg.NodeKey, session.TypeAttempt, a)
	if err != nil {
		return err
	}

	// A SAML provider's cross-site POST carries only SameSite=None cookies (docs/decisions/0034).
	setCookie(r, attemptCookie, value, attemptLife, http.SameSiteNoneMode)
	if len(value) <= maxSlotSize {
		setCookie(r, h.chooseSlot(r), value, attemptLife, http.SameSiteNoneMode)
	}
	return nil
}

// chooseSlot returns the name of a numbered cookie, preferably an unused one. The search starts at a rotating
// position, because simultaneous requests do not carry each other's cookies.
func (h *Handler) chooseSlot(r *web.Request) string {
	start := h.nextSlot.Add(1)
	for i := range uint32(attemptSlots) {
		if name := slotCookie(start + i); cookie(r, name) == "" {
			return name
		}
	}
	return slotCookie(start)
}

// takeAttempt returns the attempt with this state parameter, and removes it from the browser. An expired
// attempt is returned along with the error, so that a retry can lead to the same page.
func takeAttempt(r *web.Request, state string) (attempt, error) {
	var found attempt
	for _, name := range attemptCookies() {
		var a attempt
		if session.Open(r.View, session.TypeAttempt, cookie(r, name), &a) == nil && a.Question.State == state {
			found = a
			setCookie(r, name, "", -time.Second, http.SameSiteNoneMode)
		}
	}

	if r.Now().Unix() >= found.Expires {
		return found, fault.New(fault.Unauthenticated, "this browser did not begin this sign-in within %s",
			attemptLife)
	}
	return found, nil
}
