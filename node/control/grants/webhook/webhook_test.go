package webhook

import (
	"cmp"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"
	"unicode"
	"unicode/utf8"

	gocmp "github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type fixedSecret string

func (s fixedSecret) Open(*keyring.Snapshot, string, string) ([]byte, error) {
	return []byte(s + "\n"), nil
}

func TestSlackAndTeamsMessagesAreFormattedWithMarkupSanitized(t *testing.T) {
	t.Parallel()
	const link = "https://auth.example.com:8443/.iapmesh/requests/1f"
	slack := func(text string) string {
		return `{"text": "` + text + ` Show the request: ` + link + `", "mrkdwn": false, "unfurl_links": false}`
	}

	for name, tc := range map[string]struct {
		format, email string
		selfApproved  bool
		age           time.Duration
		want          string // ~ is a zero-width space
	}{
		"slack":     {email: "ana@example.com", want: slack("ana@~example.~com requests root.")},
		"no e-mail": {format: "slack", want: slack("okta/~7 requests root.")},
		"emergency": {selfApproved: true, want: slack("EMERGENCY ACCESS: okta/~7 activated root without approval.")},
		"late":      {age: time.Hour, want: slack("okta/~7 requests root. This message was delayed: the request dates from 2027-01-05T08:30:00Z.")},
		"markup": {email: "<!channel>&@here *a*\n\"#b`https://c.example",
			want: slack("??channel??@~here??a????b?https:~/~/~c.~example requests root.")},
		"teams": {format: "teams", email: "[a](b)<at>{{DATE", want: `{"type": "message", "attachments": [{
			"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": {
			"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2",
			"body": [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": "?a??b??at???DATE requests root."}]}],
			"actions": [{"type": "Action.OpenUrl", "title": "Show the request", "url": "` + link + `"}]}}]}`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			now := time.Date(2027, 1, 5, 9, 30, 0, 0, time.UTC)
			settings := &resource.Settings{SignInHost: "auth.example.com", Issuer: "https://auth.example.com:8443"}
			m := &iapmeshv1.WebhookMessage{RequestId: "1f", Group: "root", Requester: cmp.Or(tc.email, "okta/7"),
				Emergency: tc.selfApproved, AskedAt: state.Stamp(now.Add(-tc.age))}

			var got, want any
			if err := json.Unmarshal(message(tc.format, settings, m, now), &got); err != nil {
				t.Fatal(err)
			}
			if err := json.Unmarshal([]byte(strings.ReplaceAll(tc.want, "~", "\u200b")), &want); err != nil {
				t.Fatal(err)
			}
			if diff := gocmp.Diff(want, got); diff != "" {
				t.Errorf("message (-want +got):\n%s", diff)
			}
		})
	}
}

func TestFailureReasonDoesNotLeakWebhookURL(t *testing.T) {
	t.Parallel()
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Method != http.MethodPost || r.Header.Get("Content-Type") != "application/json":
			w.WriteHeader(http.StatusBadRequest)
		case r.URL.RawQuery == "redirect":
			http.Redirect(w, r, r.URL.Path, http.StatusTemporaryRedirect)
		case r.URL.RawQuery == "break":
			panic(http.ErrAbortHandler)
		default:
			http.Error(w, "no "+r.URL.String()+" at "+r.Host, http.StatusNotFound)
		}
	})

	chat, untrusted := httptest.NewServer(handler), httptest.NewTLSServer(handler)
	t.Cleanup(chat.Close)
	t.Cleanup(untrusted.Close)
	client, err := fetch.NewClient("", time.Minute)
	if err != nil {
		t.Fatal(err)
	}

	const noURL = "the secret chat is not a URL that begins with https://"
	for address, want := range map[string]string{
		chat.URL + "/T0PSECRET":          `it answers with the status 404 and the reason "no [URL] at [URL]"`,
		chat.URL + "/T0PSECRET?redirect": "it answers with the status 307, and redirects are not followed",
		chat.URL + "/T0PSECRET?break":    "it cannot be reached, or does not answer in time",
		untrusted.URL + "/T0PSECRET":     "its certificate is not trusted",

		chat.URL + "/%T0PSECRET":                                              noURL,
		chat.URL + "/T0PSECRET # of the chat":                                 noURL,
		chat.URL[len("http://"):] + "/T0PSECRET":                              noURL,
		"https:///T0PSECRET":                                                  noURL,
		strings.Replace(chat.URL, "127.0.0.1", "localhost", 1) + "/T0PSECRET": noURL,
	} {
		to := open(fixedSecret(address), nil, resource.Webhook{Secret: "chat"})
		if got := to.post(t.Context(), client, nil, time.Now).reason; got != want {
			t.Errorf("post to %s: failure reason = %q, want %q", address, got, want)
		}
	}
}

const (
	slackURL = "https://hooks.slack.com/services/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"
	teamsURL = "https://prod-12.westus.logic.azure.com:443/workflows/5d1e0c7a/triggers/manual/paths/invoke" +
		"?api-version=2016-06-01&sv=1.0&sig=T0P%2BSECRET_Xq7"
)

func TestReceiverTextIsSanitizedAndRedactsURL(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ address, body, want string }{
		{slackURL, "channel_is_archived\n", "channel_is_archived"},
		{slackURL, "a_new_error", "a_new_error"},
		{slackURL, "the token xq7archivedt0psecret9zzz is unknown", "the token [URL] is unknown"},
		{slackURL, "token=T0PSECRET9… team:T0AAAAAAA", "[URL]"},
		{slackURL, "no " + url.QueryEscape(slackURL), "no [URL]"},
		{slackURL, "<html><h1>Bad\r\nGateway</h1></html>", "Bad Gateway"},
		{slackURL, "\x1b[2Jred\u202e\xff\x00!", "[2Jred !"},
		{slackURL, strings.Repeat("é", 1000), strings.Repeat("é", maxReason/2) + "…"},
		{teamsURL, `{"error":{"code":"WorkflowTriggerIsNotEnabled","message":"Workflow '5d1e0c7a' is off."}}`,
			"WorkflowTriggerIsNotEnabled: Workflow [URL] is off."},
		{teamsURL, `{"bad":"T0P+SECRET_Xq7"}`, "bad : [URL]"},
	} {
		if got := receiverText([]byte(tc.body), tc.address); got != tc.want {
			t.Errorf("receiverText(%.80q) = %q, want %q", tc.body, got, tc.want)
		}
	}
}

func FuzzReceiverText(f *testing.F) {
	f.Add([]byte(slackURL))
	f.Add([]byte(`{"error":{"code":"\u0000","message":"T0PSECRET\u200b"}}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		text := receiverText(body, slackURL)
		if len(text) > maxReason+len("…") || !utf8.ValidString(text) || strings.Contains(text, "T0PSECRET") ||
			strings.ContainsFunc(text, func(r rune) bool { return !unicode.IsPrint(r) }) {
			t.Errorf("receiverText = %q, want printable UTF-8 within maxReason and without the URL's secret", text)
		}
	})
}

func TestRetryAfterParsesSecondsOrDateAndCapsDelay(t *testing.T) {
	t.Parallel()
	now := time.Date(2027, 1, 5, 9, 30, 0, 0, time.UTC)
	in := func(d time.Duration) string { return now.Add(d).Format(http.TimeFormat) }
	for _, tc := range []struct {
		value, date string
		want        time.Duration
	}{
		{"", "", 0}, {"soon", "", 0}, {"-5", "", 0}, {in(-time.Minute), "", 0},
		{"90", "", 90 * time.Second},
		{"99999999999999999999", "", maxRetryAfter},
		{in(time.Minute), "", time.Minute},
		{in(48 * time.Hour), "", maxRetryAfter},
		{in(-9 * time.Minute), in(-10 * time.Minute), time.Minute}, // the receiver's clock is behind
	} {
		if got := retryAfter(http.Header{"Retry-After": {tc.value}, "Date": {tc.date}}, now); got != tc.want {
			t.Errorf("retryAfter with Retry-After %q and Date %q = %s, want %s", tc.value, tc.date, got, tc.want)
		}
	}
}
