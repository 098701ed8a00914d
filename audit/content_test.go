package audit_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

func withContent(data string) *audit.Record {
	r := &audit.Record{Kind: audit.KindOutcome, Detail: map[string]string{audit.DetailEvent: audit.EventOutput}}
	r.SetContent([]byte(data))
	return r
}

func TestContentIsBesideTheLeaf(t *testing.T) {
	t.Parallel()
	const data = "root\x00\xff\"\xe2\x82"
	r := withContent(data)
	stored, public := r.AppendWithContent(nil), r.AppendJSON(nil)
	if !json.Valid(stored) || !bytes.Equal(audit.WithoutContent(stored), public) ||
		audit.LeafHash(stored) != audit.LeafHash(public) {
		t.Errorf("%s is not %s with content", stored, public)
	}

	marshaled, _ := json.Marshal(r)
	for _, text := range [][]byte{public, marshaled} {
		if bytes.Contains(text, []byte(r.Content.Salt)) || !bytes.Contains(text, []byte(r.ContentHash)) {
			t.Errorf("%s must have the hash, and not the salt", text)
		}
	}

	got, err := audit.Decode(stored)
	if err != nil || got.Content == nil || string(got.Content.Data) != data ||
		!bytes.Equal(got.AppendWithContent(nil), stored) {
		t.Errorf("decoded %+v, %v", got, err)
	}

	if withContent(data).ContentHash == r.ContentHash {
		t.Error("the same content has the same hash: a reader can test a guess")
	}

	r.Content.Data = []byte("user")
	changed := r.AppendWithContent(nil)
	if got, _ := audit.Decode(changed); got.Content != nil || audit.LeafHash(changed) == audit.LeafHash(stored) {
		t.Errorf("changed content is accepted: %s", changed)
	}
}

// FuzzWithoutContent checks that any stored record, once stripped of its content as Fetch sends it, has the
// same leaf hash under plain RFC 6962, which is how release 0.2 computes it.
func FuzzWithoutContent(f *testing.F) {
	f.Add(withContent("a").AppendWithContent(nil))
	f.Add(withContent("").AppendWithContent(nil))
	f.Add([]byte(`{"a":"b","content":"c"}`))
	f.Add([]byte(`"}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		before := bytes.Clone(body)
		sent := audit.WithoutContent(body)
		want := sha256.Sum256(append([]byte{0}, sent...))
		if audit.LeafHash(body) != want || audit.LeafHash(sent) != want || !bytes.Equal(body, before) {
			t.Errorf("%q is sent as %q", before, sent)
		}
	})
}
