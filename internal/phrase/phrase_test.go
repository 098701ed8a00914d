package phrase_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/phrase"
)

func TestPhrases(t *testing.T) {
	t.Parallel()
	span := func(d time.Duration) string { return fmt.Sprintln(phrase.LargestUnit(d)) }
	for _, c := range [][2]string{
		{phrase.Count(0, "key"), "0 keys"},
		{phrase.Count(1, "proxy"), "1 proxy"},
		{phrase.Count(uint64(1000), "proxy"), "1000 proxies"},
		{span(119 * time.Second), "119 second s\n"},
		{span(2 * time.Minute), "2 minute min\n"},
		{span(47 * time.Hour), "47 hour h\n"},
		{span(71 * time.Hour), "2 day d\n"},
		{phrase.Time(time.Unix(0, 0).In(time.FixedZone("", 3600))), "1970-01-01T00:00:00Z"},
		{phrase.Clip("abc", 3), "abc"},
		{phrase.Clip("abä", 3), "ab…"},
	} {
		if c[0] != c[1] {
			t.Errorf("got %q, want %q", c[0], c[1])
		}
	}
}
