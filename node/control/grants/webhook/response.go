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
	maxResponse   = 4096 // maximum number of response bytes to read
	maxReason     = 200  // maximum length of a stored reason, in bytes
	maxRetryAfter = time.Hour

	// A word is redacted if it contains sharedBytes consecutive bytes of a URL component, or all of a shorter
	// component.
	sharedBytes = 8
	minPart     = 4 // shorter components, such as the 1 in sv=1, would match too many words
	hidden      = "[URL]"
)

// slackErrors are Slack's fixed error codes. They reveal nothing about the URL, so they are never redacted.
// See https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks.
const slackErrors = `action_prohibited channel_is_archived channel_not_found invalid_payload invalid_token
no_active_hooks no_service no_service_id no_team no_text posting_to_general_channel_denied rate_limited
team_disabled too_many_attachments user_not_found`

// publicParts are URL components that are not secret. They appear in every Slack or Teams webhook URL, and in
// those services' error messages.
const publicParts = "https services workflows triggers"

var htmlTag = lazy.MustCompile(`<[^<>]*>`)

// resultOf returns the delivery result for a response from the webhook at address.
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
	body, _ := io.ReadAll(io.LimitReader(resp.Body, maxResponse)) // a partial body is still useful
	if text := receiverText(body, address); text != "" {
		r.reason += ` and the reason "` + text + `"`
	}
	return r
}

// retryAfter parses the Retry-After header (RFC 9110, section 10.2.3), which is either a number of seconds or
// a date on the receiver's clock.
func retryAfter(h http.Header, now time.Time) time.Duration {
	value := h.Get("Retry-After")
	seconds, err := strconv.ParseUint(value, 10, 32) // returns the maximum value on overflow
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

// receiverText reduces a response body to one short, printable line. Many servers echo the request in their
// errors, so it redacts every word that contains part of the URL or looks like a path.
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

// fragmentsOf returns the lowercase substrings of a webhook URL that must be redacted.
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
