package export

import (
	"encoding/base64"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const (
	maxExplanation = 500 // limit on a receiver's message, in bytes before escaping
	redacted       = "[redacted]"

	minSecretValue   = 6  // shorter parts of a URL, such as "v=1", would match ordinary text
	minSecretSegment = 16 // shorter path segments are words, such as "collector"
)

// wordPattern matches the pieces of a secret that are long enough to recognize.
var wordPattern = lazy.MustCompile(`[A-Za-z0-9]{6,}`)

// explanation condenses a receiver's message about a request into one short line for logs and status output.
// Receivers often quote the request, so it redacts the token, the URL's path and query, and recorded content.
func explanation(text string, request *http.Request, sent []collect.Entry) string {
	secrets, u := credentialsIn(request), request.URL
	for _, part := range []string{u.RawQuery, u.EscapedPath(), u.Path} {
		if len(part) >= minSecretValue {
			text = strings.ReplaceAll(text, part, redacted)
		}
	}
	for _, secret := range secrets {
		text = strings.ReplaceAll(text, secret, redacted)
	}
	text = phrase.Clip(strings.Join(strings.Fields(text), " "), maxExplanation)

	// A receiver may truncate or escape what it quotes, so redact fragments of secrets too.
	for _, e := range sent {
		if c := e.Record.Content; c != nil {
			secrets = append(secrets, c.Salt, base64.StdEncoding.EncodeToString(c.Data))
		}
	}
	text = wordPattern.ReplaceAllStringFunc(text, func(word string) string {
		if slices.ContainsFunc(secrets, func(secret string) bool { return strings.Contains(secret, word) }) {
			return redacted
		}
		return word
	})

	return escape.Line(text)
}

// credentialsIn lists the bearer token of a request, and the parts of its URL that could be API keys.
func credentialsIn(request *http.Request) []string {
	secrets := []string{strings.TrimPrefix(request.Header.Get("Authorization"), "Bearer ")}

	for parameter := range strings.SplitSeq(request.URL.RawQuery, "&") {
		value := parameter[strings.IndexByte(parameter, '=')+1:]
		if len(value) >= minSecretValue {
			decoded, _ := url.QueryUnescape(value) // empty if the escaping is invalid
			secrets = append(secrets, value, decoded)
		}
	}

	for segment := range strings.SplitSeq(request.URL.Path, "/") {
		if len(segment) >= minSecretSegment {
			secrets = append(secrets, segment)
		}
	}
	return slices.DeleteFunc(secrets, func(secret string) bool { return secret == "" })
}
