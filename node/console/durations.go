package console

import (
	"regexp"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Stored resources, audit records and API responses spell durations as Go does: "1h0m0s". Hashes and other
// programs depend on that spelling, so the console changes it only for display.

// goDuration matches a duration that is a word of its own, and not part of a path or a name.
var goDuration = regexp.MustCompile(`(^|[ (])((?:\d+h)?\d+m\d+(?:\.\d+)?s)([.,:;)]*(?:\s|$))`) // never written

func replaceDurations(text string, format func(time.Duration) string) string {
	return goDuration.ReplaceAllStringFunc(text, func(found string) string {
		part := goDuration.FindStringSubmatch(found)
		d, err := time.ParseDuration(part[2])
		if err != nil {
			return found
		}
		return part[1] + format(d) + part[3]
	})
}

// durationsInWords turns "in the last 15m0s" into "in the last 15 minutes".
func durationsInWords(text string) string {
	return replaceDurations(text, func(d time.Duration) string {
		if whole := d.Truncate(time.Second); whole != d { // an example just beyond a limit
			return "just over " + phrase.Duration(whole)
		}
		return phrase.Duration(d)
	})
}
