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

// A node writes all times in UTC. A page with a <time datetime="RFC 3339"> element also gets time.js, which
// converts each time to the reader's time zone, and a line that names the zone. The script is inline, and the
// content security policy allows it by hash.

//go:embed time.js
var timeFile string

var (
	timeScript = lazy.Parse(stripLineComments, timeFile)                           // read-only
	timeSource = sync.OnceValue(func() string { return hashSource(timeScript()) }) // read-only
)

func stripLineComments(script string) string {
	return regexp.MustCompile(`(?m)^ *//.*\n`).ReplaceAllString(script, "")
}

// zoneText is the line that names the time zone. It is hidden until the script shows it, because without
// JavaScript each time is labeled as UTC.
const (
	zoneText = `<p id="zone" hidden><span></span> <button type="button" class="link"></button></p>`
	zoneSlot = `{{define "zone"}}` + zoneText + `{{end}}`
)

// Times appear inside sentences, next to user-supplied text. The marker for a time is therefore secret, so
// that user text cannot turn into a time element whose content the script would replace.
var (
	timeMark   = "\uE000" + rand.Text()[:12]                                           // read-only
	markedTime = lazy.MustCompile(timeMark + `(?:(-?\d+)(o?) ([\w ,:]*)` + "\uE001)?") // read-only
)

// Time marks text, such as "3 December, 09:00 UTC" or "today", as the UTC form of t. The result can be
// embedded in any string on a page, where it becomes a time element. text may contain only letters, digits,
// spaces, commas and colons. Use Plain before showing the result anywhere other than a page.
func Time(t time.Time, text string) string {
	return fmt.Sprintf("%s%d %s\uE001", timeMark, t.Unix(), text)
}

// OnTime is like Time, but adds the word "on" where the sentence needs it: "on 3 December", but "today".
func OnTime(t time.Time, text string) string {
	return fmt.Sprintf("%s%do %s\uE001", timeMark, t.Unix(), text)
}

// Plain removes the markers added by Time from text.
func Plain(text string) string { return markedTime.ReplaceAllString(text, "$3") }

// onlyText matches the start tag of an element that cannot contain a time element.
var onlyText = lazy.MustCompile(`^<(title|option|textarea|text|time)[ >]`) // read-only

// withTimeElements replaces the markers added by Time with time elements. It relies on html/template having
// escaped every < and > that is not part of a tag.
func withTimeElements(html []byte) []byte {
	var out []byte
	done := 0
	for _, at := range markedTime.Compiled().FindAllSubmatchIndex(html, -1) {
		out, done = append(out, html[done:at[0]]...), at[1]
		if at[2] < 0 { // the text was truncated inside the marker
			continue
		}

		seconds, _ := strconv.ParseInt(string(html[at[2]:at[3]]), 10, 64) // cannot fail: Time wrote it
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

// withTimeScript adds time.js to a page that contains a time. It also adds the time zone line, unless the
// page has placed that line with {{template "zone"}}.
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
