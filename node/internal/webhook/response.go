package webhook

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const (
	maxResponse   = 4096 // bytes that are read
	maxReason     = 200  // bytes that are kept
	maxRetryAfter = time.Hour

	// A word is hidden if it has this many bytes in a row of one part of the URL, or a whole shorter part.
	sharedBytes = 8
	minPart     = 4 // parts below this, such as the 1 of sv=1, are in too many words
	hidden      = "[URL]"
)

// slackErrors say nothing about the URL, whatever words it has:
// https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks.
const slackErrors = `action_prohibited channel_is_archived channel_not_found invalid_payload invalid_token
no_active_hooks no_service no_service_id no_team no_text posting_to_general_channel_denied rate_limited
team_disabled too_many_attachments user_not_found`

// publicParts are in the URLs of all customers of Slack or Teams, and in their errors.
const publicParts = "https services workflows triggers"

var htmlTag = lazy.MustCompile(`<[^<>]*>`)

// resultOf reads the response to a message that was sent to address.
func resultOf(resp *http.Response, address string, now time.Time) result {
	r := result{status: resp.StatusCode}
	if r.status/100 == 2 {
		return r
	}
	r.reason = fmt.Sprintf("it answers with the status %d", r.status)
	r.retryAfter = retryAfter(resp.Header, now)
	if r.status/100 == 3 {
		r.reason += ", and redirects are not followed"
		return r
	}
	body, _ := io.ReadAll(io.LimitReader(resp.Body, maxResponse)) // what has arrived is of use, too
	if text := receiverText(body, address); text != "" {
		r.reason += ` and the reason "` + text + `"`
	}
	return r
}

// retryAfter reads the header of RFC 9110, section 10.2.3: seconds, or a date by the receiver's clock.
func retryAfter(h http.Header, now time.Time) time.Duration {
	value := h.Get("Retry-After")
	seconds, err := strconv.ParseUint(value, 10, 32) // if they are too many, it returns the most
	if err == nil || errors.Is(err, strconv.ErrRange) {
		return min(time.Duration(seconds)*time.Second, maxRetryAfter)
	}
	until, err := http.ParseTime(value)
	if err != nil {
		return 0
	}
	if sent, err := http.ParseTime(h.Get("Date")); err == nil {
		now = sent
	}
	return max(0, min(until.Sub(now), maxRetryAfter))
}

// receiverText makes one short, printable line of the body of a response. Many servers repeat the request in
// their errors, so it hides each word that has a part of the URL, or looks like a path.
func receiverText(body []byte, address string) string {
	text := strings.TrimSpace(string(body))
	if slices.Contains(strings.Fields(slackErrors), text) {
		return text
	}
	var teams struct {
		Error struct{ Code, Message string }
	}
	if json.Unmarshal(body, &teams) == nil && teams.Error.Code != "" {
		text = teams.Error.Code + ": " + teams.Error.Message
	}
	words := strings.FieldsFunc(htmlTag.ReplaceAllString(text, " "), func(r rune) bool {
		return r == ' ' || !unicode.IsPrint(r) || r == unicode.ReplacementChar || strings.ContainsRune(`"{}`, r)
	})
	fragments := fragmentsOf(address)
	for i, word := range words {
		word = strings.ToLower(word)
		if strings.ContainsAny(word, `/\%`) ||
			slices.ContainsFunc(fragments, func(f string) bool { return strings.Contains(word, f) }) {
			words[i] = hidden
		}
	}
	return phrase.Clip(strings.Join(slices.Compact(words), " "), maxReason)
}

// fragmentsOf lists what no word may contain, in lower case.
func fragmentsOf(address string) (fragments []string) {
	decoded, _ := url.PathUnescape(address)
	for part := range strings.FieldsFuncSeq(strings.ToLower(address+" "+decoded), func(r rune) bool {
		return strings.ContainsRune(" /?&=:@#[]", r)
	}) {
		if len(part) < minPart || slices.Contains(strings.Fields(publicParts), part) {
			continue
		}
		size := min(len(part), sharedBytes)
		for i := range len(part) - size + 1 {
			fragments = append(fragments, part[i:i+size])
		}
	}
	return fragments
}
