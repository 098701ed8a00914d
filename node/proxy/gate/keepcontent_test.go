package gate_test

import (
	"testing"
	"time"
)

func TestKeepContentRecordsContentWithoutAuditSetting(t *testing.T) {
	t.Parallel()
	p, log := admitEvents(t, "", true, 2*time.Minute)
	log.run()

	e := outputEvent("the full text")
	e.KeepContent = true
	if err := p.Record(e); err != nil {
		t.Fatal(err)
	}

	content := log.records[1].Content
	if content == nil || string(content.Data) != "the full text" {
		t.Errorf("content of the record = %+v, want \"the full text\"", content)
	}
}
