package webhook

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	pathRequests = "/.iapmesh/requests/" // login.PathRequests
	maxName      = 200                   // bytes
)

// slackMessage takes the text: https://docs.slack.dev/messaging/formatting-message-text.
const slackMessage = `{"text": %s, "mrkdwn": false, "unfurl_links": false}`

// teamsMessage takes the text and the link. It is for the trigger "When a Teams webhook request is received"
// of Workflows. Unlike a TextBlock, a TextRun has no Markdown:
// https://learn.microsoft.com/en-us/adaptive-cards/schema-explorer/text-run.
const teamsMessage = `{"type": "message", "attachments": [{
"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": {
"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2",
"body": [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": %s}]}],
"actions": [{"type": "Action.OpenUrl", "title": "Show the request", "url": %s}]}}]}`

// message is the body of the POST request.
func message(format string, settings *resource.Settings, r *iapmeshv1.AccessRequest) []byte {
	who, group := inert(cmp.Or(r.Requester.GetEmail(), r.Requester.GetSubject())), inert(r.Group)
	text := who + " asks for " + group + "."
	if r.SelfApproved {
		text = "EMERGENCY ACCESS: " + who + " has taken " + group + " without an approval."
	}
	host := settings.SignInHost
	if issuer, err := url.Parse(settings.Issuer); err == nil && issuer.Hostname() == host {
		host = issuer.Host // the only setting that has a port
	}
	link := "https://" + host + pathRequests + r.Id
	if format == resource.WebhookTeams {
		return fmt.Appendf(nil, teamsMessage, quote(text), quote(link))
	}
	return fmt.Appendf(nil, slackMessage, quote(text+" Show the request: "+link))
}

// inert makes a name that a chat shows as text. Escaping is not enough: chats also find addresses
// and mentions in plain text. A zero-width space after their punctuation prevents that.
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
	quoted, _ := json.Marshal(text) // a string always encodes
	return quoted
}
