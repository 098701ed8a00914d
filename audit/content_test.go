package audit_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

func recordWithContent(data string) *audit.Record {
	r := &audit.Record{Kind: audit.KindOutcome, Detail: map[string]string{audit.DetailEvent: audit.EventOutput}}
	r.SetContent([]byte(data))
	return r
}

func TestContentIsExcludedFromLeafHash(t *testing.T) {
	t.Parallel()
	const data = "root\x00\xff\"\xe2\x82"
	r := recordWithContent(data)
	stored, public := r.AppendWithContent(nil), r.AppendJSON(nil)
	if !json.Valid(stored) || !bytes.Equal(audit.WithoutContent(stored), public) ||
		audit.LeafHash(stored) != audit.LeafHash(public) {
		t.Errorf("stored record = %s, want valid JSON that equals %s without its content and has the same leaf hash",
			stored, public)
	}

	marshaled, _ := json.Marshal(r)
	for _, text := range [][]byte{public, marshaled} {
		if bytes.Contains(text, []byte(r.Content.Salt)) || !bytes.Contains(text, []byte(r.ContentHash)) {
			t.Errorf("public encoding = %s, want it to contain the content hash but not the salt", text)
		}
	}

	got, err := audit.Decode(stored)
	if err != nil || got.Content == nil || string(got.Content.Data) != data ||
		!bytes.Equal(got.AppendWithContent(nil), stored) {
		t.Errorf("Decode = %+v, %v; want the record with its original content", got, err)
	}

	if recordWithContent(data).ContentHash == r.ContentHash {
		t.Error("two records with the same content have the same hash, want salted hashes so that a reader cannot test a guess")
	}

	r.Content.Data = []byte("user")
	changed := r.AppendWithContent(nil)
	if got, _ := audit.Decode(changed); got.Content != nil || audit.LeafHash(changed) == audit.LeafHash(stored) {
		t.Errorf("record with modified content %s decodes with content or keeps its leaf hash, want neither", changed)
	}
}

// FuzzWithoutContent checks that any stored record, once stripped of its content as Fetch sends it, has the
// same leaf hash under plain RFC 6962, which is how release 0.2 computes it.
func FuzzWithoutContent(f *testing.F) {
	f.Add(recordWithContent("a").AppendWithContent(nil))
	f.Add(recordWithContent("").AppendWithContent(nil))
	f.Add([]byte(`{"a":"b","content":"c"}`))
	f.Add([]byte(`"}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		before := bytes.Clone(body)
		sent := audit.WithoutContent(body)
		want := sha256.Sum256(append([]byte{0}, sent...))
		if audit.LeafHash(body) != want || audit.LeafHash(sent) != want || !bytes.Equal(body, before) {
			t.Errorf("WithoutContent(%q) = %q, want both to have the RFC 6962 leaf hash of the result, and the input unmodified",
				before, sent)
		}
	})
}
