package audit

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
)

// MaxContent is the maximum size of a record's content in bytes.
const MaxContent = 8 << 10

// Keys of Record.Detail in event records.
const (
	DetailEvent = "event" // the event type
	DetailPiece = "piece" // the event's number within its request, starting at 1
	DetailLast  = "last"  // "true" on the last event of a request

	DetailTerminal = "terminal" // "true" if the output comes from a terminal
	DetailOf       = "of"       // set to EventInput if an EventCut refers to the input
)

// The values of DetailEvent that all protocols share.
const (
	EventOutput = "output" // the content is output shown to the user
	EventInput  = "input"  // the content is input sent to a command that has no terminal
	EventResize = "resize" // the terminal was resized; the details hold its columns and rows
	EventCut    = "cut"    // further content followed but was not recorded
	EventEnd    = "end"
)

// IsEvent reports whether the record describes an event during a request, rather than the request's outcome.
func (r *Record) IsEvent() bool { return r.Kind == KindOutcome && r.Detail[DetailEvent] != "" }

// ActionReadRecording is the "action" detail of a record that logs who requested a recording.
const ActionReadRecording = "recording.read"

// IsReading reports whether the record logs an owner's access to the recording of a request. Such a record
// does not belong to the recorded request, and its RequestID may be only a prefix of the request's ID.
func (r *Record) IsReading() bool {
	return r.Kind == KindAdmin && r.Detail["action"] == ActionReadRecording
}

// Values of the "action" detail in records that log who read the audit log.
const (
	ActionSearch    = "audit.search"
	ActionExport    = "audit.export"
	ActionSummarize = "audit.summarize"
)

// IsSearch reports whether the record logs a search, export or summary of the audit log.
func (r *Record) IsSearch() bool {
	if r.Kind != KindAdmin {
		return false
	}

	action := r.Detail["action"]
	return action == ActionSearch || action == ActionExport || action == ActionSummarize
}

// Content is record data that only owners may read, such as terminal output. It comes last in a stored
// record:
//
//	…,"content_sha256":"HEX","content_salt":"SALT","content":"BASE64"}
//
// HEX is the SHA-256 of the concatenated strings SALT and BASE64. The Merkle leaf omits the last two fields,
// so a reader who is not given them can still verify the record. Without the salt, that reader cannot test
// guesses against the hash (docs/decisions/0006).
type Content struct {
	Salt string
	Data []byte
}

// The JSON fragments that precede the hash, the salt and the content, and the fragment that ends the record.
const (
	hashField    = `,"content_sha256":"`
	saltField    = `","content_salt":"`
	contentField = `","content":"`
	contentEnd   = `"}`

	hashDigits = 2 * sha256.Size
	saltLength = 22
)

// SetContent sets the record's content and content hash, using a new salt. The data must not exceed
// MaxContent bytes.
func (r *Record) SetContent(data []byte) {
	var salt [16]byte
	_, _ = rand.Read(salt[:]) // never fails
	r.Content = &Content{Salt: base64.RawURLEncoding.EncodeToString(salt[:]), Data: bytes.Clone(data)}
	r.ContentHash = string(hashContent([]byte(r.Content.Salt), base64.StdEncoding.AppendEncode(nil, data)))
}

func hashContent(salt, text []byte) []byte {
	h := sha256.New()
	h.Write(salt)
	h.Write(text)
	return hex.AppendEncode(nil, h.Sum(nil))
}

// AppendWithContent is like AppendJSON but includes the record's content, if any. Use it only for the audit
// log itself, for owners, and for exports that request content.
func (r *Record) AppendWithContent(b []byte) []byte {
	b = r.AppendJSON(b)
	if r.Content == nil || r.ContentHash == "" {
		return b
	}
	b = appendEscaped(append(b[:len(b)-len(contentEnd)], saltField...), r.Content.Salt)
	b = base64.StdEncoding.AppendEncode(append(b, contentField...), r.Content.Data)
	return append(b, contentEnd...)
}

// WithoutContent returns the body of a record with its content removed. The result has the same LeafHash.
func WithoutContent(body []byte) []byte {
	leaf, _, _ := cutContent(body)
	return leaf
}

// cutContent splits a record's body into the Merkle leaf, the salt and the base64 content. If there is no
// content, or it does not match the hash in the body, the whole body is the leaf. Tampering with the content
// therefore changes the leaf.
func cutContent(body []byte) (leaf, salt, text []byte) {
	rest, ok := bytes.CutSuffix(body, []byte(contentEnd))
	if !ok {
		return body, nil, nil
	}

	at := bytes.LastIndexByte(rest, '"') + 1
	text = rest[at:]
	rest, ok = bytes.CutSuffix(rest[:at], []byte(contentField))
	if !ok || len(rest) < len(hashField)+hashDigits+len(saltField)+saltLength {
		return body, nil, nil
	}

	salt = rest[len(rest)-saltLength:]
	rest, ok = bytes.CutSuffix(rest[:len(rest)-saltLength], []byte(saltField))
	if !ok || !bytes.HasSuffix(rest, append([]byte(hashField), hashContent(salt, text)...)) {
		return body, nil, nil
	}
	return append(rest[:len(rest):len(rest)], contentEnd...), salt, text
}

// decodeContent decodes base64 content. It returns nil if the content is absent or invalid.
func decodeContent(salt, text []byte) *Content {
	data, err := base64.StdEncoding.AppendDecode(nil, text)
	if salt == nil || err != nil {
		return nil
	}
	return &Content{Salt: string(salt), Data: bytes.Clone(data)}
}
