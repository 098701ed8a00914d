package phrase_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

func TestPhraseFormatsCountsDurationsAndCommands(t *testing.T) {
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
		{fmt.Sprint(phrase.Rounded(4*time.Hour - time.Second)), "4hour"},
		{fmt.Sprint(phrase.Rounded(48*time.Hour - time.Second)), "2day"},
		{fmt.Sprint(phrase.Rounded(1900 * time.Millisecond)), "1second"},
		{phrase.About(4*time.Hour - time.Second), "4 hours"},
		{phrase.About(230*time.Minute + time.Second), "3 hours 50 minutes"},
		{phrase.About(72*time.Hour - time.Minute), "3 days"},
		{phrase.About(59 * time.Second), "59 seconds"},
		{phrase.Time(time.Unix(0, 0).In(time.FixedZone("", 3600))), "1970-01-01T00:00:00Z"},
		{phrase.Command("revoke", "user", "okta/a_1"), "iapmesh revoke user okta/a_1"},
		{phrase.Command("auth0/a|b", "it's", ""), `iapmesh 'auth0/a|b' 'it'\''s' ''`},
		{phrase.Clip("abc", 3), "abc"},
		{phrase.Clip("abä", 3), "ab…"},
	} {
		if c[0] != c[1] {
			t.Errorf("formatted phrase = %q, want %q", c[0], c[1])
		}
	}
}

func TestShortKeepsTenthsOnlyOfSmallNumbers(t *testing.T) {
	t.Parallel()
	for d, want := range map[time.Duration]string{
		0: "0 ms", 440 * time.Microsecond: "0.4 ms", 3 * time.Millisecond: "3 ms", 340500 * time.Microsecond: "340 ms",
		1234 * time.Millisecond: "1.2 s", 9990 * time.Millisecond: "10 s", 119 * time.Second: "119 s",
		12 * time.Minute: "12 min", 72 * time.Hour: "3 d",
	} {
		if got := phrase.Short(d); got != want {
			t.Errorf("Short(%s) = %q, want %q", d, got, want)
		}
	}
}
