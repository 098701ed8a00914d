package webhook_test

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/dev/waittest"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/webhook"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type secret string

func (s secret) Open(*keyring.Snapshot, string, string) ([]byte, error) { return []byte(s + "\n"), nil }

// sender is a running Sender, for one group.
type sender struct {
	*webhook.Sender
	group *resource.TemporaryGroup
	log   bytes.Buffer // read it after stop
	stop  func()
}

func start(t *testing.T, address, format string, transport http.RoundTripper) *sender {
	t.Helper()
	client, err := fetch.NewClient("", time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	if transport != nil {
		client = &http.Client{Transport: transport}
	}
	s := &sender{group: &resource.TemporaryGroup{Name: "root", Webhook: resource.Webhook{Secret: "url", Format: format}}}
	view := &state.View{Config: &resource.Configuration{
		TemporaryGroups: map[string]*resource.TemporaryGroup{"root": s.group},
		Settings:        &resource.Settings{SignInHost: "auth.example.com", Issuer: "https://auth.example.com:8443"}}}
	s.Sender = webhook.New(webhook.Config{View: func() *state.View { return view }, Secrets: secret(address),
		Client: client, Logger: slog.New(slog.NewTextHandler(&s.log, nil)), Now: time.Now})
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = s.Run(ctx) })
	s.stop = func() { cancel(); running.Wait() }
	t.Cleanup(s.stop)
	return s
}

func (s *sender) tells(email string, selfApproved bool) {
	s.Notify(nil, s.group, &iapmeshv1.AccessRequest{Id: "1f", Group: "root", Reason: "a confidential reason",
		Requester: &iapmeshv1.AccessPerson{Subject: "okta/7", Email: email}, SelfApproved: selfApproved})
}

func TestMessages(t *testing.T) {
	t.Parallel()
	const link = "https://auth.example.com:8443/.iapmesh/requests/1f"
	slack := func(text string) string {
		return `{"text": "` + text + ` Show the request: ` + link + `", "mrkdwn": false, "unfurl_links": false}`
	}
	for name, tc := range map[string]struct {
		format, email string
		selfApproved  bool
		want          string // ~ is a zero-width space
	}{
		"slack":     {email: "ana@example.com", want: slack("ana@~example.~com asks for root.")},
		"no e-mail": {format: "slack", want: slack("okta/~7 asks for root.")},
		"emergency": {selfApproved: true, want: slack("EMERGENCY ACCESS: okta/~7 has taken root without an approval.")},
		"markup": {email: "<!channel>&@here *a*\n\"#b`https://c.example",
			want: slack("??channel??@~here??a????b?https:~/~/~c.~example asks for root.")},
		"teams": {format: "teams", email: "[a](b)<at>{{DATE", want: `{"type": "message", "attachments": [{
			"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": {
			"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2",
			"body": [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": "?a??b??at???DATE asks for root."}]}],
			"actions": [{"type": "Action.OpenUrl", "title": "Show the request", "url": "` + link + `"}]}}]}`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			posted := make(chan any, 1)
			chat := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				var got any
				if r.Method == http.MethodPost && r.Header.Get("Content-Type") == "application/json" {
					_ = json.NewDecoder(r.Body).Decode(&got)
				}
				posted <- got
				w.WriteHeader(http.StatusAccepted)
			}))
			t.Cleanup(chat.Close)
			start(t, chat.URL, tc.format, nil).tells(tc.email, tc.selfApproved)
			var want any
			if err := json.Unmarshal([]byte(strings.ReplaceAll(tc.want, "~", "\u200b")), &want); err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(want, <-posted); diff != "" {
				t.Error(diff)
			}
		})
	}
}

func TestFailureWarnsWithoutTheURL(t *testing.T) {
	t.Parallel()
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.RawQuery {
		case "redirect":
			http.Redirect(w, r, r.URL.Path, http.StatusTemporaryRedirect)
		case "break":
			panic(http.ErrAbortHandler)
		default:
			http.Error(w, r.URL.String(), http.StatusNotFound)
		}
	})
	chat, untrusted := httptest.NewServer(handler), httptest.NewTLSServer(handler)
	t.Cleanup(chat.Close)
	t.Cleanup(untrusted.Close)
	for _, tc := range []struct{ address, want string }{
		{chat.URL + "/T0PSECRET", "status 404"},
		{chat.URL + "/T0PSECRET?redirect", "status 307"},
		{chat.URL + "/T0PSECRET?break", "cannot be reached"},
		{untrusted.URL + "/T0PSECRET", "certificate is not trusted"},
		{chat.URL + "/%T0PSECRET", "not an https URL"},
		{strings.Replace(chat.URL, "127.0.0.1", "localhost", 1) + "/T0PSECRET", "not an https URL"},
	} {
		s := start(t, tc.address, "", nil)
		s.tells("", false)
		waittest.Eventually(t, "a warning", func() bool { return len(s.Warnings()) > 0 })
		s.stop()
		for _, said := range []string{s.Warnings()[0].String(), s.log.String()} {
			if !strings.Contains(said, tc.want) || strings.Contains(said, "T0PSECRET") || strings.Contains(said, "127.0") {
				t.Errorf("%s: %s, want %q and no part of the URL", tc.address, said, tc.want)
			}
		}
	}
}

// flaky is a chat that fails at first.
type flaky struct{ failures, calls int }

func (f *flaky) RoundTrip(*http.Request) (*http.Response, error) {
	if f.calls++; f.calls <= f.failures {
		return nil, io.ErrUnexpectedEOF
	}
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody}, nil
}

func TestRetries(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ failures, calls, warnings int }{{3, 4, 0}, {100, 9, 1}} {
		synctest.Test(t, func(t *testing.T) {
			chat := &flaky{failures: tc.failures}
			s := start(t, "https://chat.invalid/", "", chat)
			s.tells("", false)
			time.Sleep(time.Hour)
			s.stop()
			if chat.calls != tc.calls || len(s.Warnings()) != tc.warnings {
				t.Errorf("%+v: %d calls, warnings %v", tc, chat.calls, s.Warnings())
			}
			if time.Sleep(24 * time.Hour); len(s.Warnings()) > 0 {
				t.Error("the warning stays for more than a day")
			}
		})
	}
}
