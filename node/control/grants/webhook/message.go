package webhook

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	pathRequests = "/.iapmesh/requests/" // same as login.PathRequests
	pathPortal   = "/.iapmesh/routes"
	maxName      = 200             // bytes
	lateAfter    = 5 * time.Minute // a message delayed longer than this states when it was due
)

// slackMessage is the format string for a Slack message. Its argument is the text. See
// https://docs.slack.dev/messaging/formatting-message-text.
const slackMessage = `{"text": %s, "mrkdwn": false, "unfurl_links": false}`

// teamsMessage is the format string for a Teams message, for the Workflows trigger "When a Teams webhook
// request is received". Its arguments are the text, the link title and the link. It uses a TextRun because,
// unlike a TextBlock, a TextRun does not interpret Markdown:
// https://learn.microsoft.com/en-us/adaptive-cards/schema-explorer/text-run.
const teamsMessage = `{"type": "message", "attachments": [{
"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": {
"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2",
"body": [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": %s}]}],
"actions": [{"type": "Action.OpenUrl", "title": %s, "url": %s}]}}]}`

// message returns the body of the webhook POST for an access request.
func message(format string, settings *resource.Settings, m *iapmeshv1.WebhookMessage, now time.Time) []byte {
	text, due, what := summary(m), state.Time(m.AskedAt), "request"
	if isOutcome(m) {
		due, what = state.Time(m.OutcomeAt), "outcome"
	}
	if now.Sub(due) > lateAfter {
		text += " This message was delayed: the " + what + " dates from " + phrase.Time(due) + "."
	}
	return body(format, text, "Show the request", link(settings, pathRequests+m.RequestId))
}

// summary returns the sentence that describes a request or its outcome.
func summary(m *iapmeshv1.WebhookMessage) string {
	who, group, span := inert(m.Requester), inert(m.Group), ""
	if m.Duration != nil {
		span = " for " + phrase.Duration(m.Duration.AsDuration())
	}

	var by []string
	for _, name := range m.AnsweredBy {
		by = append(by, inert(name))
	}

	switch {
	case m.Emergency:
		return "EMERGENCY ACCESS: " + who + " activated " + group + span + " without approval."
	case !isOutcome(m):
		return who + " requests " + group + span + "."
	case m.Outcome == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED:
		return "Approved by " + strings.Join(by, " and ") + ": " + who + " gets " + group + span + "."
	case m.Outcome == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED:
		return "Refused by " + strings.Join(by, " and ") + ": " + who + " does not get " + group + "."
	}
	return "Withdrawn: the request from " + who + " for " + group + " no longer needs review."
}

// testMessage returns a test message in the same format as a real message, so that a chat that shows the test
// also shows real messages.
func testMessage(format string, settings *resource.Settings, group string) []byte {
	text := "This is a test message from iapmesh. Requests for " + inert(group) + " will be posted here."
	return body(format, text, "Open the portal", link(settings, pathPortal))
}

func body(format, text, title, link string) []byte {
	if format == resource.WebhookTeams {
		return fmt.Appendf(nil, teamsMessage, quote(text), quote(title), quote(link))
	}
	return fmt.Appendf(nil, slackMessage, quote(text+" "+title+": "+link))
}

// link returns the URL of a page on the sign-in host.
func link(settings *resource.Settings, path string) string {
	settings = cmp.Or(settings, &resource.Settings{})
	host := settings.SignInHost
	if issuer, err := url.Parse(settings.Issuer); err == nil && issuer.Hostname() == host {
		host = issuer.Host // the issuer is the only setting that includes a port
	}
	return "https://" + host + path
}

// inert sanitizes a name so that chats show it as plain text. Escaping is not enough, because chats also
// detect URLs and mentions in plain text. A zero-width space after the punctuation prevents that.
func inert(name string) string {
	var b strings.Builder
	for _, c := range phrase.Clip(name, maxName) {
		switch {
		case unicode.IsLetter(c) || unicode.IsDigit(c) || strings.ContainsRune("-_+'|=…", c):
			b.WriteRune(c)
		case strings.ContainsRune(".@/:", c):
			b.WriteString(string(c) + "\u200b")
		default:
			b.WriteByte('?')
		}
	}
	return b.String()
}

func quote(text string) []byte {
	quoted, _ := json.Marshal(text) // marshaling a string cannot fail
	return quoted
}
