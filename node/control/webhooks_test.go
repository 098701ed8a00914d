package control_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/grants/webhook"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const hookedRootYAML = "{kind: TemporaryGroup, name: root, requesters: [okta/eng], approvers: [okta/leads], max: 4h, " +
	"webhook: {secret: chat}}"

// chatFixture is a mesh with the temporary groups fire and root, which share a webhook to a fake chat
// service. Messages are sent only during a call of advanceAndSend.
type chatFixture struct {
	*requestFixture
	sender *webhook.Sender
	reply  func(w http.ResponseWriter, message string) // if nil, the chat service accepts every message

	attempts int
	posted   []string // the messages that were accepted
}

func startChat(t *testing.T) *chatFixture {
	t.Helper()
	w := &chatFixture{requestFixture: startRequests(t)}
	w.applies(hookedRootYAML)
	w.setURL("https://chat.invalid/T0PSECRET")
	w.restart()
	return w
}

// RoundTrip implements the fake chat service.
func (w *chatFixture) RoundTrip(r *http.Request) (*http.Response, error) {
	message, _ := io.ReadAll(r.Body)
	response := httptest.NewRecorder()
	if w.reply != nil {
		w.reply(response, string(message))
	}
	w.attempts++
	if response.Code == http.StatusOK {
		w.posted = append(w.posted, string(message))
	}
	return response.Result(), nil
}

func (w *chatFixture) refuses(status int, reason, retryAfter string) {
	w.reply = func(r http.ResponseWriter, _ string) {
		r.Header().Set("Retry-After", retryAfter)
		http.Error(r, reason, status)
	}
}

// restart replaces the sender with a new one, which has only the stored state, as after a leader change.
func (w *chatFixture) restart() {
	w.sender = webhook.New(webhook.Config{Writer: w.Writer, Secrets: w.config.Secrets, Client: &http.Client{Transport: w}})
}

func (w *chatFixture) setURL(address string) {
	w.t.Helper()
	must.Do(w.t, errOf2(w.Secrets.SetSecret(w.t.Context(), "admin/ana", "chat", []byte(address))))
}

// advanceAndSend advances the clock by d and runs the sender until nothing is due.
func (w *chatFixture) advanceAndSend(d time.Duration) {
	w.t.Helper()
	w.clock.advance(d)
	for before := -1; before != w.attempts; {
		before = w.attempts
		var sending sync.WaitGroup
		must.Do(w.t, w.sender.Round(w.t.Context(), &sending))
		sending.Wait()
	}
}

// wantPosted checks that the new messages contain the given texts, one per message and in order.
func (w *chatFixture) wantPosted(texts ...string) {
	w.t.Helper()
	if !slices.EqualFunc(w.posted, texts, strings.Contains) {
		w.t.Fatalf("messages posted to the chat = %q, want %q", w.posted, texts)
	}
	w.posted = nil
}

// wantWarnings checks that the webhook warnings contain the given texts, one per warning and ordered by
// group.
func (w *chatFixture) wantWarnings(texts ...string) {
	w.t.Helper()
	got := w.sender.Warnings(w.view())
	if !slices.EqualFunc(got, texts, func(a *iapmeshv1.Warning, text string) bool { return strings.Contains(a.Text, text) }) {
		w.t.Fatalf("the warnings are %v, want %q", got, texts)
	}
}

func (w *chatFixture) wantNothingStored() {
	w.t.Helper()
	if ids, failures := w.pendingWebhooks(), w.view().WebhookFailures(); len(ids) > 0 || len(failures) > 0 {
		w.t.Fatalf("stored messages = %q and failures = %v, want none", ids, failures)
	}
}

func (w *chatFixture) testWebhook(group string) *iapmeshv1.TestWebhookResponse {
	w.t.Helper()
	resp, err := webhook.Admin{Sender: w.sender}.TestWebhook(txn.WithCaller(w.t.Context(), "admin/ana"),
		&iapmeshv1.TestWebhookRequest{Group: group})
	must.Do(w.t, err)
	return resp
}

func TestWebhookMessagesAndWarningsSurviveLeaderChange(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	features := w.view().FeaturesInUse()

	w.refuses(http.StatusGone, "channel_is_archived", "")
	ordinary := w.asks("root", time.Hour)
	w.clock.advance(time.Second)
	emergency := w.asks("fire", time.Minute)
	if request := w.written(state.PrefixAccessRequest + emergency); request != w.written(state.PrefixWebhookMessage+emergency) {
		t.Error("the request and its webhook message were written in different commits, want one commit")
	}

	w.advanceAndSend(0)
	failed := w.written(state.PrefixWebhookFailure + "fire")
	for range 600 {
		w.advanceAndSend(time.Second)
	}

	if w.attempts != 24 || w.written(state.PrefixWebhookFailure+"fire") != failed {
		t.Errorf("%d attempts in ten minutes, want 24, and no rewrite of the stored failure", w.attempts)
	}
	if !slices.Equal(features, w.view().FeaturesInUse()) {
		t.Errorf("features in use = %q, want them unchanged so that a rollback to 0.3 stays possible",
			w.view().FeaturesInUse())
	}

	w.restart()
	w.wantWarnings(`410 and the reason "channel_is_archived". Not delivered yet: 1 message, 1 of them about EMERGENCY`, "root is failing")
	w.reply = nil
	w.advanceAndSend(0)
	w.wantPosted(emergency, ordinary)
	w.wantNothingStored()
}

func TestWebhookPostsOutcomeOfAccessRequest(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	w.applies(strings.Replace(hookedRootYAML, "max:", "approvals: 2, max:", 1))
	posted := func(want string) {
		t.Helper()
		w.advanceAndSend(time.Minute)
		for i, message := range w.posted {
			w.posted[i] = strings.ReplaceAll(message, "\u200b", "")
			if strings.Contains(message, "disk") {
				t.Errorf("the message contains the user's reason, want it omitted: %s", message)
			}
		}
		w.wantPosted(want)
		w.wantNothingStored()
	}

	id := w.asks("root", time.Hour)
	posted("ana@example.com requests root for 1 hour.")
	must.Do(t, w.approveFor("bob", id, 30*time.Minute))
	w.wantNothingStored()

	w.refuses(http.StatusBadGateway, "", "")
	must.Do(t, w.answer("cem", id, approve))
	w.advanceAndSend(0)
	w.restart()
	w.reply = nil
	posted("Approved by bob@example.com and cem@example.com: ana@example.com gets root for 30 minutes.")

	id = w.asks("root", time.Hour)
	w.reply = func(http.ResponseWriter, string) { // refuse the request while the first message is being sent
		w.reply = nil
		if err := w.refuseBecause("bob", id, "the disk is fine"); err != nil {
			t.Errorf("refusing the request failed: %v", err)
		}
	}
	var sending sync.WaitGroup
	must.Do(t, w.sender.Round(t.Context(), &sending))
	sending.Wait()
	w.wantPosted(" requests ")
	posted("Refused by bob@example.com: ana@example.com does not get root.")

	must.Do(t, w.answer("ana", w.asks("root", time.Hour), withdraw))
	posted("Withdrawn: ")
	w.asks("fire", 15*time.Minute)
	posted("activated fire for 15 minutes without")
}

func TestWebhookObeysRetryAfter(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	w.refuses(http.StatusTooManyRequests, "rate_limited", "120")
	ordinary := w.asks("root", time.Hour)
	w.advanceAndSend(0)
	w.wantWarnings("The receiver asked not to retry before")

	w.reply = nil
	emergency := w.asks("fire", time.Hour)
	w.advanceAndSend(time.Minute)

	w.restart()
	w.advanceAndSend(59 * time.Second)
	w.wantPosted()
	w.advanceAndSend(time.Second)
	w.wantPosted(emergency, ordinary)
	w.wantWarnings()
}

func TestWebhookSkipsOutdatedRequestMessages(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	w.refuses(http.StatusInternalServerError, "", "")
	for user, to := range map[string]iapmeshv1.AccessRequestState{"bob": refuse, "ana": withdraw} {
		id := w.asks("root", time.Hour)
		w.advanceAndSend(time.Minute)
		must.Do(t, w.answer(user, id, to))
	}
	must.Do(t, w.answer("bob", w.asks("root", time.Hour), approve))
	expired, emergency := w.asks("root", time.Hour), w.asks("fire", time.Hour)
	must.Do(t, w.answer("ana", emergency, withdraw))

	w.reply = nil
	w.pass(25 * time.Hour)
	w.advanceAndSend(0)
	if all := strings.Join(w.posted, "\n"); len(w.posted) != 4 || strings.Contains(all, " requests ") ||
		!strings.Contains(w.posted[0], "EMERGENCY ACCESS") || strings.Count(all, "the outcome dates from") != 3 {
		t.Errorf("want the emergency message followed by three late outcomes, got: %s", all)
	}
	if got := w.pendingWebhooks(); !slices.Equal(got, []string{expired}) {
		t.Errorf("stored messages = %q, want only the one for the request that expired", got)
	}

	w.pass(24 * time.Hour)
	w.run(w.service.Run)
	waittest.Eventually(w.t, "the requests are deleted", func() bool { return !w.view().HasAccessRequests() })
	w.advanceAndSend(0)
	w.wantNothingStored()
}

func TestWebhookWarningClearsAfterSuccessOrReconfiguration(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(w *chatFixture){
		"a message of another group": func(w *chatFixture) { w.asks("fire", time.Hour) },
		"another URL":                func(w *chatFixture) { w.setURL("https://chat.invalid/other") },
		"another format": func(w *chatFixture) {
			w.applies(strings.Replace(hookedRootYAML, "chat", "chat, format: teams", 1))
		},
		"no webhook": func(w *chatFixture) { w.applies(rootYAML) },
		"a test": func(w *chatFixture) {
			if resp := w.testWebhook("root"); !resp.Accepted || resp.Status != http.StatusOK || resp.Format != "slack" {
				w.t.Errorf("TestWebhook = %v, want it accepted with status 200 in the slack format", resp)
			}
			w.wantPosted("This is a test message")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := startChat(t)
			w.refuses(http.StatusNotFound, "no_service", "")
			if resp := w.testWebhook("root"); resp.Accepted || !strings.Contains(resp.Reason, "no_service") {
				t.Errorf("TestWebhook = %v, want it rejected with the reason no_service", resp)
			}

			w.refuses(http.StatusForbidden, "invalid_token", "")
			w.setURL("https://chat.invalid/wrong")
			w.advanceAndSend(0)
			w.reply = nil
			w.advanceAndSend(time.Hour)
			w.wantPosted()
			w.wantWarnings(`"invalid_token". No messages are queued`)

			end(w)
			w.advanceAndSend(0)
			w.wantWarnings()
			w.wantNothingStored()
		})
	}
}

func TestInvalidWebhookURLWarnsAndHoldsMessages(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	const says = "the secret chat is not a URL that begins with https://"
	w.setURL("chat.invalid/T0PSECRET")
	w.wantWarnings(says, says)

	applied, err := w.Apply(t.Context(), "admin/ana", apply(t, hookedRootYAML))
	must.Do(t, err)
	if all := strings.Join(applied.Warnings, "\n"); !strings.Contains(all, says) || strings.Contains(all, "T0PSECRET") {
		t.Errorf("apply warnings = %q, want one about the invalid URL that does not reveal the secret", all)
	}

	id := w.asks("fire", time.Hour)
	w.advanceAndSend(time.Minute)
	w.wantWarnings("EMERGENCY", says)

	w.setURL("https://chat.invalid/T0PSECRET")
	w.advanceAndSend(0)
	w.wantPosted(id)
	w.wantWarnings()
}

func TestRejectedWebhookMessageDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	refused, other := w.asks("fire", time.Hour), w.asks("root", time.Hour)
	w.reply = func(r http.ResponseWriter, message string) {
		if strings.Contains(message, refused) {
			r.WriteHeader(http.StatusBadRequest)
		}
	}

	w.advanceAndSend(0)
	w.advanceAndSend(time.Second)
	w.wantPosted(other)
	w.wantWarnings("EMERGENCY")
}

func TestWebhookMessageIsNotResentWhileCommitsFail(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	id := w.asks("fire", time.Hour)

	w.engine.setCommitHook(func(store.Txn) (bool, error) { return false, errors.New("the disk is full") })
	w.advanceAndSend(0)
	w.advanceAndSend(time.Minute)

	w.engine.setCommitHook(nil)
	w.advanceAndSend(time.Minute)
	w.wantPosted(id)
	w.wantNothingStored()
}

func TestDroppedEmergencyMessageIsAudited(t *testing.T) {
	t.Parallel()
	w := startChat(t)
	w.refuses(http.StatusInternalServerError, "", "")
	var late []store.Entry
	for i := range webhook.MaxLateEmergencies + 1 {
		late = append(late, state.PutWebhookMessage(&iapmeshv1.WebhookMessage{RequestId: fmt.Sprintf("%04d", i),
			Group: "fire", Emergency: true}))
	}
	for batch := range slices.Chunk(late, store.MaxOps) {
		must.Do(t, errOf2(w.engine.Commit(t.Context(), store.Txn{Puts: batch})))
	}
	w.asks("fire", time.Hour)

	dropped := func(reason string) []*audit.Record {
		w.awaitRecords()
		return w.auditLog.with(audit.KindAdmin, "reason", reason)
	}
	w.advanceAndSend(0)
	if got := dropped("too many newer messages wait"); len(got) != 1 || got[0].RequestID != "0000" ||
		len(w.pendingWebhooks()) != webhook.MaxLateEmergencies+1 {
		t.Errorf("got %d audit records of dropped messages and %d stored messages, want 1 for the oldest and MaxLateEmergencies+1",
			len(got), len(w.pendingWebhooks()))
	}

	must.Do(t, errOf2(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "TemporaryGroup", Name: "fire"})))
	w.run(w.sender.Run)
	waittest.Eventually(w.t, "every dropped message has an audit record", func() bool {
		return len(dropped("the group or its webhook was removed")) == webhook.MaxLateEmergencies+1 &&
			len(w.view().WebhookFailures()) == 0
	})
	w.wantNothingStored()

	_, err := webhook.Admin{Sender: w.sender}.TestWebhook(t.Context(), &iapmeshv1.TestWebhookRequest{Group: "fire"})
	wantKind(t, "a test", err, fault.NotFound, "no TemporaryGroup")
}
