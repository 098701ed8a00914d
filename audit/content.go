package audit

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
)

// MaxContent is how many bytes of content one record holds.
const MaxContent = 8 << 10

// The details of an event.
const (
	DetailEvent = "event" // what has happened
	DetailPiece = "piece" // its number among the events of its request, from 1
	DetailLast  = "last"  // "true": its request has no more events

	DetailTerminal = "terminal" // "true": the output is that of a terminal
	DetailOf       = "of"       // EventInput: it is the input that is cut
)

// The values of DetailEvent that all protocols share.
const (
	EventOutput = "output" // the content is what the user was shown
	EventInput  = "input"  // the content is what a command without a terminal was sent
	EventResize = "resize" // of the terminal; the details are columns and rows
	EventCut    = "cut"    // more content has followed, and was not recorded
	EventEnd    = "end"
)

// IsEvent reports whether the record says what has happened within a request, and not how that has ended.
func (r *Record) IsEvent() bool { return r.Kind == KindOutcome && r.Detail[DetailEvent] != "" }

// ActionReadRecording is the detail "action" of a record that says who has asked for a recording.
const ActionReadRecording = "recording.read"

// IsReading reports whether the record says that an owner has asked for the recording of a request. It is no
// record of that request, and its RequestID may be only the beginning of the id.
func (r *Record) IsReading() bool {
	return r.Kind == KindAdmin && r.Detail["action"] == ActionReadRecording
}

// The values of the detail "action" in records that say who has read the audit log.
const (
	ActionSearch    = "audit.search"
	ActionExport    = "audit.export"
	ActionSummarize = "audit.summarize"
)

// IsSearch reports whether the record says who has searched, exported or summarized the audit log.
func (r *Record) IsSearch() bool {
	if r.Kind != KindAdmin {
		return false
	}

	action := r.Detail["action"]
	return action == ActionSearch || action == ActionExport || action == ActionSummarize
}

// Content is what only owners may read, such as the output of a terminal. In a stored record it comes last:
//
//	…,"content_sha256":"HEX","content_salt":"SALT","content":"BASE64"}
//
// HEX is the SHA-256 of the texts SALT and BASE64. The leaf is the record without the last two fields, so
// that it can be proved to somebody who does not get them. Without the salt they cannot test a guess
// (docs/decisions/0006).
type Content struct {
	Salt string
	Data []byte
}

// What stands before each of the three values, and after the last.
const (
	hashField    = `,"content_sha256":"`
	saltField    = `","content_salt":"`
	contentField = `","content":"`
	contentEnd   = `"}`

	hashDigits = 2 * sha256.Size
	saltLength = 22
)

// SetContent gives the record content of at most MaxContent bytes, with a new salt.
func (r *Record) SetContent(data []byte) {
	var salt [16]byte
	_, _ = rand.Read(salt[:]) // it never fails
	r.Content = &Content{Salt: base64.RawURLEncoding.EncodeToString(salt[:]), Data: bytes.Clone(data)}
	r.ContentHash = string(hashContent([]byte(r.Content.Salt), base64.StdEncoding.AppendEncode(nil, data)))
}

func hashContent(salt, text []byte) []byte {
	h := sha256.New()
	h.Write(salt)
	h.Write(text)
	return hex.AppendEncode(nil, h.Sum(nil))
}

// AppendWithContent is AppendJSON with the record's content, if it has any. It is for the audit log itself,
// for owners, and for exports that ask for content.
func (r *Record) AppendWithContent(b []byte) []byte {
	if b = r.AppendJSON(b); r.Content == nil || r.ContentHash == "" {
		return b
	}
	b = appendEscaped(append(b[:len(b)-len(contentEnd)], saltField...), r.Content.Salt)
	b = base64.StdEncoding.AppendEncode(append(b, contentField...), r.Content.Data)
	return append(b, contentEnd...)
}

// WithoutContent returns the body of a record without its content. It has the same LeafHash.
func WithoutContent(body []byte) []byte {
	leaf, _, _ := cutContent(body)
	return leaf
}

// cutContent splits a body whose content has the hash that the body states. Any other body is the leaf as it
// is, so content that was changed makes another leaf.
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

// decodeContent returns nil if there is none.
func decodeContent(salt, text []byte) *Content {
	data, err := base64.StdEncoding.AppendDecode(nil, text)
	if salt == nil || err != nil {
		return nil
	}
	return &Content{Salt: string(salt), Data: bytes.Clone(data)}
}
