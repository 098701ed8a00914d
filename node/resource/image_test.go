package resource_test

import (
	"bytes"
	"encoding/base64"
	"image"
	"image/jpeg"
	"image/png"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func svg(content string) string {
	return `<svg xmlns="http://www.w3.org/2000/svg">` + content + `</svg>`
}

func dataURL(mediaType string, data []byte) string {
	return "data:" + mediaType + ";base64," + base64.StdEncoding.EncodeToString(data)
}

// withImages compiles a mesh that has the given organization logo, and a TCP route with the given icon.
func withImages(logo, icon string) (*resource.Configuration, error) {
	docs, err := resource.Parse("mesh.yaml", []byte(`{kind: Settings, name: mesh, issuer: "https://auth.example.com", `+
		"sign_in_host: auth.example.com, organization: {name: Example, logo: "+strconv.Quote(logo)+"}}\n---\n"+
		`{kind: Route, name: db, hosts: [db.example.com], upstreams: [{url: "tcp://10.0.0.1:5432"}], icon: `+
		strconv.Quote(icon)+"}"))
	if err != nil {
		return nil, err
	}
	return resource.Compile(docs, nil)
}

func TestLogosAndIconsMustBeSelfContainedImages(t *testing.T) {
	t.Parallel()
	var asPNG, asJPEG bytes.Buffer
	picture := image.NewGray(image.Rect(0, 0, 4, 4))
	if png.Encode(&asPNG, picture) != nil || jpeg.Encode(&asJPEG, picture, nil) != nil {
		t.Fatal("cannot encode the test image as PNG and JPEG")
	}

	pngURL, drawing := dataURL("image/png", asPNG.Bytes()), svg(`<path id="a" d="M0 0h1"/><use href="#a"/>`)
	declared := `<?xml version="1.0" encoding="iso-8859-1"?>` + drawing
	for name, test := range map[string]struct{ text, url, refused string }{
		"PNG":                {text: pngURL, url: pngURL},
		"PNG in lines":       {text: pngURL[:40] + "\n " + pngURL[40:] + "\n", url: pngURL},
		"JPEG by a PNG name": {text: dataURL("image/png", asJPEG.Bytes()), url: dataURL("image/jpeg", asJPEG.Bytes())},
		"SVG":                {text: drawing + "\n", url: dataURL("image/svg+xml", []byte(drawing))},
		"SVG in base64": {text: dataURL("image/svg+xml", []byte("\ufeff"+declared)),
			url: dataURL("image/svg+xml", []byte(declared))},
		"an address":    {text: "https://cdn.example.net/logo.png", refused: "not its address or file name"},
		"a file name":   {text: "a.png", refused: "not its address or file name"},
		"a page":        {text: dataURL("text/html", []byte("<p>")), refused: "must be the image itself"},
		"half of a PNG": {text: dataURL("image/png", asPNG.Bytes()[:30]), refused: "not a complete PNG"},
		"bad base64":    {text: pngURL + `"`, refused: "damaged"},
		"half of a SVG": {text: drawing[:60], refused: "not a complete SVG"},
		"no namespace":  {text: "<svg></svg>", refused: "must begin with <svg xmlns="},
		"a script":      {text: svg("<script>1</script>"), refused: "element script"},
		"a handler":     {text: dataURL("image/png", []byte(svg(`<g onload="1"/>`))), refused: "attribute onload"},
		"a reference":   {text: svg(`<image href="https://cdn.example.net/a.png"/>`), refused: "refers to"},
		"too large":     {text: svg(strings.Repeat("<g/>", 16<<10)), refused: "use a smaller image"},
	} {
		c, err := withImages(test.text, test.text)
		switch {
		case test.refused != "":
			if err == nil || strings.Count(err.Error(), test.refused) != 2 {
				t.Errorf("%s: got error %v, want %q for both the logo and the icon", name, err, test.refused)
			}
		case err != nil:
			t.Errorf("%s: got error %v, want none", name, err)
		case c.Settings.Organization.LogoURL() != test.url || c.Route("db").IconURL() != test.url:
			t.Errorf("%s: icon URL = %q, want %q for both the icon and the logo", name, c.Route("db").IconURL(), test.url)
		}
	}

	large := svg(strings.Repeat("<g/>", 5<<10))
	if _, err := withImages(large, large); err == nil || strings.Contains(err.Error(), "organization.logo") {
		t.Errorf("image of 20 KiB: got error %v, want only the icon refused", err)
	}
}

func TestIconMayBeShortTextOrEmoji(t *testing.T) {
	t.Parallel()
	for icon, valid := range map[string]bool{"HR": true, "CRM": true, "📊": true, "👩🏽\u200d💻": true, "🇵🇹": true,
		"Wiki": false, " ": false, "a\u202e": false, "\u0301": false, "a" + strings.Repeat("\u0301", 30): false} {
		c, err := withImages("", icon)
		if (err == nil) != valid || valid && c.Route("db").IconURL() != "" {
			t.Errorf("icon %q: got error %v, want valid = %t and no image URL", icon, err, valid)
		}
	}
}

func FuzzImage(f *testing.F) {
	f.Add(svg("<g/>"))
	f.Add(dataURL("image/webp", []byte("RIFF0000WEBP")))
	shape := regexp.MustCompile(`^(data:image/(png|jpeg|webp|svg\+xml);base64,[A-Za-z0-9+/=]+)?$`)
	f.Fuzz(func(t *testing.T, text string) {
		_, _ = withImages(text, text) // it must not panic
		if url := (resource.Organization{Logo: text}).LogoURL(); !shape.MatchString(url) {
			t.Errorf("LogoURL = %q, want it empty or a base64 data URL of an image", url)
		}
	})
}
