package page

import (
	"bytes"
	"html"
	"net/http"
)

// brandSlot is the placeholder for the organization's name and logo. The default layout puts it above the
// content. A page with its own layout places it with {{template "brand"}}.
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

// WithBrand wraps w so that each page written to it shows the organization's name and logo. logo returns an
// image as a data URL, or "" for none. It is called only when a page is rendered.
func WithBrand(w http.ResponseWriter, name string, logo func() string) http.ResponseWriter {
	return branded{w, name, logo}
}

// withBrand fills in a page's brand placeholder, or removes it if there is no branding.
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
