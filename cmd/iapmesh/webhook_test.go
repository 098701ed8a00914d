package main

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestFailingWebhookRaisesWarningUntilItRecovers(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	s := &meshFixture{newCommandLine(t, mesh), mesh.In("eu-west")}

	var archived atomic.Bool
	chat := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if archived.Load() {
			http.Error(w, "channel_is_archived", http.StatusGone)
			return
		}
		w.WriteHeader(http.StatusAccepted)
	}))
	t.Cleanup(chat.Close)

	says := func(wantExit int, text string, args ...string) {
		t.Helper()
		if out, exit := s.run(args...); exit != wantExit || !strings.Contains(out, text) || strings.Contains(out, "T0PSECRET") {
			t.Fatalf("iapmesh %q: exit status = %d, want %d and %q without the secret URL:\n%s",
				args, exit, wantExit, text, out)
		}
	}

	setURL := func(address string) {
		t.Helper()
		file := filepath.Join(t.TempDir(), "url")
		if err := os.WriteFile(file, []byte(address), 0o600); err != nil {
			t.Fatal(err)
		}
		says(0, "chat", "set", "secret", "chat", "--file", file)
	}

	setURL("chat.invalid/T0PSECRET")
	mesh.Apply(`{kind: TemporaryGroup, name: fire, requesters: [dev/engineering], self_approval: true, max: 5m,
 webhook: {secret: chat}}`)
	s.doctorSays(1, "the secret chat is not a URL that begins with https://")
	setURL(chat.URL + "/T0PSECRET")
	s.awaitStatus("no warning with a URL", 0, hasNoWarnings)

	archived.Store(true)
	says(1, "channel_is_archived", "test", "webhook", "fire", "-o", "json")
	s.home.Stop()
	s.home.Start()
	s.awaitStatus("the warning after a restart", 0, func(warnings []*iapmeshv1.Warning) bool {
		return slices.ContainsFunc(warnings, func(w *iapmeshv1.Warning) bool {
			return strings.Contains(w.Text, "channel_is_archived") && w.Command == "iapmesh test webhook fire"
		})
	})

	archived.Store(false)
	says(0, "Teams accepts a message before its workflow runs", "test", "webhook", "fire")
	s.awaitStatus("no warning after the test", 0, hasNoWarnings)
}
