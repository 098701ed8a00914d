package page

import (
	"bytes"
	"crypto/rand"
	_ "embed"
	"fmt"
	"regexp"
	"strconv"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// A node writes all times in UTC. A page that has an element <time datetime="RFC 3339"> gets time.js, which
// shows each in the reader's zone, and a line that names the zone. The script is part of the page, and the
// policy names its hash.

//go:embed time.js
var timeFile string

var (
	timeScript = lazy.Parse(stripLineComments, timeFile)                           // never written
	timeSource = sync.OnceValue(func() string { return hashSource(timeScript()) }) // never written
)

func stripLineComments(script string) string {
	return regexp.MustCompile(`(?m)^ *//.*\n`).ReplaceAllString(script, "")
}

// zoneText is the line that names the zone. Only the script shows it: without one, each time says UTC.
const (
	zoneText = `<p id="zone" hidden><span></span> <button type="button" class="link"></button></p>`
	zoneSlot = `{{define "zone"}}` + zoneText + `{{end}}`
)

// Times stand within sentences, beside text of users. So the mark of a time is secret: a user's text cannot
// become an element, whose content the script would replace.
var (
	timeMark   = "\uE000" + rand.Text()[:12]                                           // never written
	markedTime = lazy.MustCompile(timeMark + `(?:(-?\d+)(o?) ([\w ,:]*)` + "\uE001)?") // never written
)

// Time marks text as the UTC form of t, such as "3 December, 09:00 UTC" or "today". The result can be part of
// any string of a page, and becomes a time element there. The text has only letters, digits, spaces, commas
// and colons. Anything else than a page needs Plain.
func Time(t time.Time, text string) string {
	return fmt.Sprintf("%s%d %s\uE001", timeMark, t.Unix(), text)
}

// OnTime is Time for a text that needs "on" before a date, but not before "today".
func OnTime(t time.Time, text string) string {
	return fmt.Sprintf("%s%do %s\uE001", timeMark, t.Unix(), text)
}

// Plain removes the marks of Time from a text.
func Plain(text string) string { return markedTime.ReplaceAllString(text, "$3") }

// onlyText finds the start tag of an element that cannot have a time element in it.
var onlyText = lazy.MustCompile(`^<(title|option|textarea|text|time)[ >]`) // never written

// withTimeElements replaces the marks of Time. html/template has escaped each < and > that is not of a tag.
func withTimeElements(html []byte) []byte {
	var out []byte
	done := 0
	for _, at := range markedTime.Compiled().FindAllSubmatchIndex(html, -1) {
		out, done = append(out, html[done:at[0]]...), at[1]
		if at[2] < 0 { // a text was clipped within the mark
			continue
		}
		seconds, _ := strconv.ParseInt(string(html[at[2]:at[3]]), 10, 64) // Time wrote it
		text, tag := html[at[6]:at[7]], out[max(bytes.LastIndexByte(out, '<'), 0):]
		if !bytes.Contains(tag, []byte(">")) || onlyText.Match(tag) {
			out = append(out, text...)
			continue
		}
		on := ""
		if at[5] > at[4] {
			on = " data-on"
		}
		out = fmt.Appendf(out, `<time datetime="%s"%s>%s</time>`, phrase.Time(time.Unix(seconds, 0)), on, text)
	}
	return append(out, html[done:]...)
}

// withTimeScript adds the script to a page that has a time, and the line of the zone unless the page has
// placed it by {{template "zone"}}.
func withTimeScript(html []byte) (_ []byte, added bool) {
	if !bytes.Contains(html, []byte("<time ")) {
		return html, false
	}
	end := `<script type="module">` + timeScript() + `</script></body>`
	if !bytes.Contains(html, []byte(zoneText)) {
		end = `<footer class="foot">` + zoneText + `</footer>` + end
	}
	return bytes.Replace(html, []byte("</body>"), []byte(end), 1), true
}
