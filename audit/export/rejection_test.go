package export_test

import (
	"encoding/base64"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/export"
)

func TestExportErrorIncludesReceiversExplanation(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		status     int
		body, want string
	}{
		"a rejection": {400, `{"message":"entry too far behind"}`,
			`400 Bad Request: {"message":"entry too far behind"}`},
		"a failure":          {403, "no access to\n  this index\n", "403 Forbidden: no access to this index"},
		"no explanation":     {400, " \n", "400 Bad Request"},
		"control characters": {400, "a\x1b[2Jb\x00\u202e\xff", `Request: a\u001b[2Jb\u0000\u202e\xff`},
		"a long text":        {422, strings.Repeat("x", 1<<20), "Entity: " + strings.Repeat("x", 500) + "…"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newReceiver(t, func(w http.ResponseWriter, _ *http.Request, _ string) {
				w.WriteHeader(tc.status)
				_, _ = io.WriteString(w, tc.body)
			})

			for _, send := range []export.Sender{r.ocsf(), r.otlp(nil)} {
				if err := send(t.Context(), samples()); err == nil || !strings.HasSuffix(err.Error(), tc.want) {
					t.Errorf("send: got error %.700v, want it to end with %q", err, tc.want)
				}
			}
		})
	}
}

func TestSecretsAreRedactedFromReceiverErrorMessages(t *testing.T) {
	t.Parallel()
	const apiKey = "Zq81hTn4Lw0pXv7cRb52"
	e := entry(0)
	e.Record.SetContent([]byte("the output of a command"))
	content := base64.StdEncoding.EncodeToString(e.Record.Content.Data)

	for name, format := range map[string]string{
		"a rejection":       "",
		"a partial success": `{"partialSuccess":{"rejectedLogRecords":1,"errorMessage":%q}}`,
	} {
		r := newReceiver(t, func(w http.ResponseWriter, r *http.Request, _ string) {
			echo := fmt.Sprintf("cannot index: %s for %s, key %.10s..., value %.20s..., salt %s",
				r.Header.Get("Authorization"), r.RequestURI, apiKey, content, e.Record.Content.Salt)
			if format == "" {
				http.Error(w, echo, http.StatusBadRequest)
			} else {
				fmt.Fprintf(w, format, echo)
			}
		})
		c := r.config
		c.OTLP, c.Content = strings.Replace(r.url, "/in", "/input/"+apiKey, 1), true

		var log strings.Builder
		err := export.New(c, nil, slog.New(slog.NewTextHandler(&log, nil)))(t.Context(), []collect.Entry{e})

		reported := fmt.Sprint(err, log.String())
		if !strings.Contains(reported, "cannot index") {
			t.Errorf("%s: error and log = %s, want the receiver's explanation", name, reported)
		}
		for _, secret := range []string{"t0ken", "s3cret", apiKey[:10], content[:20], e.Record.Content.Salt} {
			if strings.Contains(reported, secret) {
				t.Errorf("%s: the secret %q leaked into the error or log: %s", name, secret, reported)
			}
		}
	}
}

func TestOTLPPartialSuccessIsReported(t *testing.T) {
	t.Parallel()
	for answer, want := range map[string]int{
		`{"partialSuccess":{}}`:                           0,
		`{"partialSuccess":{"errorMessage":"a warning"}}`: 0,
		`{"partialSuccess":{"rejectedLogRecords":"2"}}`:   2,
		`{"partialSuccess":{"rejectedLogRecords":3}}`:     3,
		`{"partialSuccess":{"rejectedLogRecords":"-1"}}`:  0,
		`{"partialSuccess":{"rejectedLogRecords":"900"}}`: len(samples()),
	} {
		r := newReceiver(t, func(w http.ResponseWriter, _ *http.Request, _ string) { _, _ = io.WriteString(w, answer) })

		got := 0
		ctx := collect.CountRejections(t.Context(), &got)
		if err := r.otlp(slog.New(slog.DiscardHandler))(ctx, samples()); err != nil || got != want {
			t.Errorf("response %s: counted %d rejected records, error %v; want %d", answer, got, err, want)
		}
	}
}
