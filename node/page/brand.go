package page

import (
	"bytes"
	"html"
	"net/http"
)

// brandSlot is where a page shows who runs the mesh. A page of one sheet has it above the sheet; others place
// it by {{template "brand"}}.
const (
	brandSlot = `<span class="owner"></span>`
	brandText = `{{define "brand"}}` + brandSlot + `{{end}}`
)

type branded struct {
	http.ResponseWriter
	name string
	logo func() string
}

func (b branded) Unwrap() http.ResponseWriter { return b.ResponseWriter }

// WithBrand returns a writer on which each page shows the name and the logo of the organization. logo returns
// a data URL of an image, or nothing. It is called only for a page.
func WithBrand(w http.ResponseWriter, name string, logo func() string) http.ResponseWriter {
	return branded{w, name, logo}
}

// withBrand fills the slot of a page, or removes it.
func withBrand(w http.ResponseWriter, page []byte) (_ []byte, hasLogo bool) {
	var shown string
	if b, ok := w.(branded); ok && bytes.Contains(page, []byte(brandSlot)) {
		if logo := b.logo(); logo != "" {
			shown, hasLogo = `<img src="`+html.EscapeString(logo)+`" alt="">`, true
		}
		if b.name != "" {
			shown += "<strong>" + html.EscapeString(b.name) + "</strong>"
		}
	}
	if shown != "" {
		shown = `<span class="owner">` + shown + `</span>`
	}
	return bytes.Replace(page, []byte(brandSlot), []byte(shown), 1), hasLogo
}
