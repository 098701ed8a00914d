package e2e_test

import (
	"strings"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// The time zone that the test browsers use. It has no daylight saving time.
const (
	browserTimeZone  = "Asia/Colombo"
	browserUTCOffset = 5*time.Hour + 30*time.Minute
)

// firstTime returns the instant, text and title of the first <time> element under a selector.
func (b *checkedBrowser) firstTime(selector string) (at time.Time, text, title string) {
	b.t.Helper()
	parts := strings.Split(b.script(`(t => [t.dateTime, t.textContent, t.title].join("|"))(
		document.querySelector("`+selector+` time"))`), "|")
	at, err := time.Parse(time.RFC3339, parts[0])
	if err != nil {
		b.t.Fatal(err)
	}
	return at, parts[1], parts[2]
}

// readsTimesInLocalZone checks that times are shown in the browser's time zone and can be switched to UTC.
// It must be called on the audit log page, whose last line changes every second.
func (b *checkedBrowser) readsTimesInLocalZone() {
	says := func(selector string, offset time.Duration, zone string) {
		b.t.Helper()
		at, text, title := b.firstTime(selector)
		if !strings.HasSuffix(text, at.Add(offset).Format("15:04:05 ")+zone) ||
			title != at.Format("2006-01-02 15:04:05 UTC") {
			b.t.Errorf("time %s is shown as %q with the title %q, want the text in the selected zone and the title in UTC",
				at, text, title)
		}
	}

	b.script(`new Promise(done => addEventListener("parts", () => done(""), true))`)
	says("tbody", browserUTCOffset, "GMT+5:30")
	says("#news", browserUTCOffset, "GMT+5:30")

	toggle := func() {
		b.script(`document.querySelector("#zone button").focus(); ""`)
		b.does("choose the other zone", chromedp.KeyEvent(kb.Enter))
	}

	toggle()
	b.clicks("Audit")
	b.reads("Dates are in the time zone UTC.", "Times are in UTC.")
	says("tbody", 0, "UTC")

	toggle()
	b.reads("Dates are in the time zone "+browserTimeZone, "Times are in "+browserTimeZone)
}

// searchesByDate finds the page's only row again by searching for its date in the browser's time zone.
func (b *checkedBrowser) searchesByDate() {
	at, _, _ := b.firstTime("tbody")
	day := at.Add(browserUTCOffset)
	for _, field := range []string{"first", "last"} {
		b.script(`(e => { e.value = "` + day.Format(time.DateOnly) + `"; e.dispatchEvent(new Event("input")) })(
			document.getElementById("` + field + `")); ""`)
	}
	if period := b.script(`document.getElementById("from").value`); period != "dates" {
		b.t.Errorf("after entering two dates, the period selector = %q, want \"dates\"", period)
	}

	b.clicks("Search")
	b.checks("audit-days", "1 entry for “/later” on "+day.Format("2 January 2006")+" ("+browserTimeZone+")",
		"--since "+day.Format(time.DateOnly)+"T00:00:00+05:30", "Export as CSV")
	if b.script(`(e => { const box = e.offsetWidth; e.style.width = "auto"; const needed = e.offsetWidth
		e.style.width = ""; return String(box >= needed) })(document.getElementById("kind"))`) != "true" {
		b.t.Error("an option of the Show selector is clipped, want the selector wide enough")
	}
}

func (b *checkedBrowser) seesTheLogo() {
	b.t.Helper()
	if b.script(`String(document.querySelector(".owner img")?.naturalWidth > 0)`) != "true" {
		b.t.Errorf("the page at %s does not display the organization's logo", b.location())
	}
}
