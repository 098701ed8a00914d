package transcript_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/transcript"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestTranscriptShowsFullSQLTextAfterMaskedStatement(t *testing.T) {
	t.Parallel()
	source := aggregatorWith(
		piece(1, "statement", "", "masked", "true", "sql", "DO '*'", "account", "reader"),
		piece(2, "full_text", "DO ", "statement", "1"),
		piece(3, "full_text", "'x'", "statement", "1"),
	)

	var text strings.Builder
	_, err := transcript.Read(t.Context(), []transcript.Source{{Client: source}}, &iapmeshv1.ReadRecordingRequest{},
		transcript.NewText(&text).Add)

	const want = `[iapmesh: statement masked="true" sql="DO '*'"]` + "\n" +
		`[iapmesh: full_text statement="1"]` + "\nDO 'x'"
	if err != nil || text.String() != want {
		t.Errorf("transcript = %q (error: %v), want %q", text.String(), err, want)
	}
}
