// Package repost makes a browser post a form a second time, from a page on the form's target site. Browsers
// do not send SameSite=Lax cookies with a cross-site form, such as a SAML response, but they do send them
// with the second post (docs/decisions/0117-trusted-forms-are-reposted.md).
//
// The second post goes to the same URL as the first, with the same names and values, byte for byte and in the
// same order. A form that a browser would alter is rejected. Errors never contain form data.
//
// The caller decides which origins' forms may be posted again.
package repost

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"io"
	"mime"
	"net/http"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	maxSize   = 1 << 20 // bytes of the encoded form
	maxFields = 1000
)

// Errors returned by Read. Their messages are shown to the user.
var (
	ErrTooLarge = fault.New(fault.Invalid, "it has more than %d MiB or %d fields", maxSize>>20, maxFields)
	ErrType     = fault.New(fault.Invalid, "its type is not application/x-www-form-urlencoded")
	ErrField    = fault.New(fault.Invalid, "a browser cannot send one of its fields unchanged")
)

// Form is a form that a browser can post again without changing it.
type Form struct {
	fields  []field
	charset string // the page's charset, which the second post also uses
}

type field struct{ name, value []byte }

// Check returns ErrType or ErrTooLarge if the request's headers already show that its form is unacceptable.
func Check(r *http.Request) error {
	mediaType, _, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	switch {
	case err != nil, mediaType != "application/x-www-form-urlencoded", len(r.Header["Content-Encoding"]) > 0:
		return ErrType
	case r.ContentLength > maxSize:
		return ErrTooLarge
	}
	return nil
}

// Read reads the form in a request's body. The error is ErrType, ErrTooLarge or ErrField, or wraps an error
// from reading the body.
func Read(r *http.Request) (*Form, error) {
	if err := Check(r); err != nil {
		return nil, err
	}

	body := bytes.NewBuffer(make([]byte, 0, sizeOf(r)+1+bytes.MinRead)) // sized so that it never grows
	if _, err := body.ReadFrom(io.LimitReader(r.Body, maxSize+1)); err != nil {
		return nil, fmt.Errorf("read the form: %w", err)
	}
	if body.Len() > maxSize {
		return nil, ErrTooLarge
	}

	return parse(body.Bytes())
}

// sizeOf returns the maximum number of body bytes that Read retains for r.
func sizeOf(r *http.Request) int64 {
	if r.ContentLength < 0 {
		return maxSize
	}
	return min(r.ContentLength, maxSize)
}

// parse decodes the body in place. Unlike url.ParseQuery, it keeps the order of the fields.
func parse(body []byte) (*Form, error) {
	form := &Form{charset: "UTF-8"}
	for pair := range bytes.SplitSeq(body, []byte("&")) {
		if len(pair) == 0 {
			continue
		}
		if len(form.fields) == maxFields {
			return nil, ErrTooLarge
		}

		name, value, _ := bytes.Cut(pair, []byte("="))
		name, nameOK := unescape(name)
		value, valueOK := unescape(value)
		if !nameOK || !valueOK {
			return nil, ErrField
		}

		// Browsers map each of the 256 bytes of windows-1252 to a character and back, so it carries any
		// other encoding unchanged (https://encoding.spec.whatwg.org/index-windows-1252.txt).
		if !utf8.Valid(name) || !utf8.Valid(value) {
			form.charset = "windows-1252"
		}
		form.fields = append(form.fields, field{name, value})
	}

	for _, f := range form.fields {
		if !f.survives(form.charset) {
			return nil, ErrField
		}
	}
	return form, nil
}

// unescape decodes a name or a value in place, and reports whether its percent-encoding is valid.
func unescape(text []byte) ([]byte, bool) {
	out := text[:0]
	for i := 0; i < len(text); i++ {
		switch text[i] {
		case '+':
			out = append(out, ' ')
		case '%':
			var decoded [1]byte
			n, _ := hex.Decode(decoded[:], text[i+1:min(i+3, len(text))])
			if n != 1 {
				return nil, false
			}
			out = append(out, decoded[0])
			i += 2
		default:
			out = append(out, text[i])
		}
	}
	return out, true
}

// survives reports whether a browser submits the field unchanged from a hidden input. Browsers omit an input
// without a name, and replace the value of _charset_
// (https://html.spec.whatwg.org/#constructing-the-form-data-set).
func (f field) survives(charset string) bool {
	if len(f.name) == 0 || bytes.EqualFold(f.name, []byte("_charset_")) && string(f.value) != charset {
		return false
	}
	return textSurvives(f.name) && textSurvives(f.value)
}

// textSurvives reports whether a browser submits text unchanged. The HTML parser replaces NUL, and browsers
// convert any lone CR or LF to CRLF. A browser's original post contains only CRLF line breaks.
func textSurvives(text []byte) bool {
	lines := bytes.Count(text, []byte("\r\n"))
	return bytes.IndexByte(text, 0) < 0 && bytes.Count(text, []byte("\r")) == lines &&
		bytes.Count(text, []byte("\n")) == lines
}
