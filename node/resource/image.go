package resource

import (
	"bytes"
	"encoding/base64"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// Images are embedded in the configuration, and pages show them as data URLs in img elements, where browsers
// neither run an image's scripts nor load the resources that it references. External URLs are rejected,
// because their server would learn when each user opens the page.

// Organization is the name and logo of the mesh's operator, as shown on its pages.
type Organization struct {
	Name string `json:"name,omitempty" yaml:"name"`
	Logo string `json:"logo,omitempty" yaml:"logo"` // the text of an SVG file, or a data URL
}

// Size limits for images, in bytes of encoded text. They are small because pages embed the images.
const (
	maxLogo = 64 << 10
	maxIcon = 16 << 10
)

// Limits for a text icon, which is a few characters long. A single emoji can take 35 bytes.
const (
	maxIconCharacters = 3
	maxIconText       = 40
)

const svgType = "image/svg+xml"

// LogoURL returns the logo as a data URL, or "" if there is none.
func (o Organization) LogoURL() string { return imageURL(o.Logo) }

// IconURL returns the icon as a data URL, or "" if there is no icon or it is a text icon.
func (r *Route) IconURL() string { return imageURL(r.Icon) }

func imageURL(text string) string {
	mediaType, data, err := decodeImage(text)
	if err != nil {
		return ""
	}
	return "data:" + mediaType + ";base64," + base64.StdEncoding.EncodeToString(data)
}

func (o Organization) validate() []error {
	errs := []error{oneLine("organization.name", o.Name)}
	if o.Logo != "" {
		errs = append(errs, validImage("organization.logo", o.Logo, maxLogo))
	}
	return errs
}

func validIcon(text string) error {
	if isShort(text) {
		return nil
	}
	err := validImage("icon", text, maxIcon)
	if errors.Is(err, errNoImage) {
		return fmt.Errorf("%w. An icon can also be an emoji, or up to %d letters", err, maxIconCharacters)
	}
	return err
}

// isShort reports whether text is short enough to serve as an icon. Accents, skin tones and characters joined
// to an emoji do not count toward the length.
func isShort(text string) bool {
	const joiner = '\u200d'
	characters := 0
	for _, r := range text {
		switch {
		case r == joiner:
			characters--
		case unicode.IsSpace(r) || !unicode.IsGraphic(r) || r == '<':
			return false
		case !unicode.In(r, unicode.Mark, unicode.Sk):
			characters++
		}
	}
	return text == "" || characters > 0 && characters <= maxIconCharacters && len(text) <= maxIconText
}

var errNoImage = errors.New("must be the image itself, not its address or file name: the text of an SVG " +
	"file, or data:image/png;base64, followed by the output of \"base64 FILE\"")

func validImage(field, text string, limit int) error {
	if len(text) > limit {
		return diag.FieldError(field, ": too large (%d bytes; the limit is %d): use a smaller image",
			len(text), limit)
	}
	mediaType, data, err := decodeImage(text)
	if err == nil && mediaType == svgType {
		err = checkSVG(data)
	}
	if err != nil {
		return diag.FieldError(field, " %.40q: %w", text, err)
	}
	return nil
}

// decodeImage decodes SVG source or a data URL. It detects the media type from the content.
func decodeImage(text string) (mediaType string, data []byte, err error) {
	if text = trimText(text); strings.HasPrefix(text, "<") {
		return svgType, []byte(text), nil
	}

	head, encoded, found := strings.Cut(text, ";base64,")
	if !found || !strings.HasPrefix(head, "data:image/") {
		return "", nil, errNoImage
	}
	if data, err = base64.StdEncoding.DecodeString(strings.Join(strings.Fields(encoded), "")); err != nil {
		return "", nil, fmt.Errorf("the base64 text is damaged or incomplete: %w", err)
	}

	has := func(at int, magic string) bool { return bytes.HasPrefix(data[min(at, len(data)):], []byte(magic)) }
	switch {
	case has(0, "\x89PNG\r\n\x1a\n") && bytes.Contains(data, []byte("IEND")):
		return "image/png", data, nil
	case has(0, "\xff\xd8\xff") && bytes.Contains(data, []byte("\xff\xd9")):
		return "image/jpeg", data, nil
	case has(0, "RIFF") && has(8, "WEBP"):
		return "image/webp", data, nil
	case strings.HasPrefix(trimText(string(data)), "<"):
		return svgType, []byte(trimText(string(data))), nil
	}
	return "", nil, errors.New("is not a complete PNG, JPEG, WebP or SVG image")
}

// trimText removes white space and a byte order mark.
func trimText(text string) string { return strings.TrimSpace(strings.TrimPrefix(text, "\ufeff")) }

// checkSVG rejects an SVG that browsers would not render, or that would run scripts or load resources if a
// user opened it in its own tab.
func checkSVG(data []byte) error {
	root := xml.Name{Space: "http://www.w3.org/2000/svg", Local: "svg"}
	decoder, first := xml.NewDecoder(bytes.NewReader(data)), true
	// Drawing programs declare ISO-8859-1 even for ASCII-only files. Non-ASCII bytes in that encoding are still
	// rejected.
	decoder.CharsetReader = func(_ string, r io.Reader) (io.Reader, error) { return r, nil }

	for {
		token, err := decoder.Token()
		if errors.Is(err, io.EOF) && !first {
			return nil
		}
		if err != nil {
			return fmt.Errorf("is not a complete SVG image: %w", err)
		}
		element, ok := token.(xml.StartElement)
		if !ok {
			continue
		}

		if first && element.Name != root {
			return fmt.Errorf("must begin with <svg xmlns=%q>, or browsers do not show it", root.Space)
		}
		first = false
		if err := checkElement(element); err != nil {
			return err
		}
	}
}

func checkElement(e xml.StartElement) error {
	const remedy = "remove it, or use a PNG image"
	if slices.Contains([]string{"script", "foreignObject", "iframe", "set", "animate"}, e.Name.Local) {
		return fmt.Errorf("the element %s is not allowed in an image: %s", e.Name.Local, remedy)
	}
	for _, a := range e.Attr {
		switch name := strings.ToLower(a.Name.Local); {
		case strings.HasPrefix(name, "on") && a.Name.Space == "":
			return fmt.Errorf("the attribute %.40s is not allowed in an image: %s", name, remedy)
		case name == "href" && !strings.HasPrefix(a.Value, "#") && !strings.HasPrefix(a.Value, "data:image/"):
			return fmt.Errorf("it refers to %.60q, which browsers do not load: %s", a.Value, remedy)
		}
	}
	return nil
}
