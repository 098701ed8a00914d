package export_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/export"
)

func TestExportIncludesContentOnlyIfConfigured(t *testing.T) {
	t.Parallel()
	e := entry(0)
	e.Record.SetContent([]byte("secret"))

	for _, asks := range []bool{false, true} {
		var lines strings.Builder
		got := newReceiver(t, func(http.ResponseWriter, *http.Request, string) {})
		ocsf, otlp := got.config, got.config
		ocsf.OCSF, otlp.OTLP = got.url, got.url
		for _, c := range []export.Config{ocsf, otlp, {Stdout: true}} {
			c.Content = asks
			if err := export.New(c, &lines, nil)(t.Context(), []collect.Entry{e}); err != nil {
				t.Fatal(err)
			}
		}

		for _, body := range append(got.bodies, lines.String()) {
			if strings.Contains(body, "c2VjcmV0") != asks || strings.Contains(body, e.Record.Content.Salt) != asks ||
				!strings.Contains(body, e.Record.ContentHash) {
				t.Errorf("Content=%t: exported %s, want the hash always, and the content and salt only if Content is set",
					asks, body)
			}
		}
	}
}

func TestExportNeverIncludesFullStatementText(t *testing.T) {
	t.Parallel()
	e := entry(0)
	e.Record.Detail = map[string]string{"event": "full_text"}
	e.Record.SetContent([]byte("secret"))

	var lines strings.Builder
	send := export.New(export.Config{Stdout: true, Content: true}, &lines, nil)
	if err := send(t.Context(), []collect.Entry{e}); err != nil {
		t.Fatal(err)
	}

	line := lines.String()
	if strings.Contains(line, "c2VjcmV0") || !strings.Contains(line, e.Record.ContentHash) {
		t.Errorf("the export has %s, want only the hash of the content", line)
	}
}
