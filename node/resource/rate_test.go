package resource_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

func parseRate(upstream, rate string) ([]resource.Document, error) {
	return resource.Parse("mesh.yaml", []byte("kind: Route\nname: a\nhosts: [a.example.com]\n"+
		"upstreams: [{url: '"+upstream+"'}]\nrate: "+rate+"\n"))
}

func TestRateLimitIsStoredWithItsOriginalText(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]struct {
		upstream string
		requests int
		period   time.Duration
	}{
		"1000000/s": {"http://a", 1_000_000, time.Second},
		"60/m":      {"http://a", 60, time.Minute},
		"1/h":       {"tcp://a:1", 1, time.Hour},
	} {
		docs, err := parseRate(want.upstream, text)
		if err != nil {
			t.Fatal(err)
		}

		stored, err := resource.FromJSON(docs[0].Ref(), docs[0].JSON, "")
		if err != nil || !strings.Contains(string(stored.JSON), `"rate":"`+text+`"`) {
			t.Fatalf("rate %s: stored JSON = %s, error %v; want the same text", text, stored.JSON, err)
		}

		got := stored.Spec.(*resource.Route).Rate
		if got.Requests() != want.requests || got.Period() != want.period {
			t.Errorf("rate %s = %d requests per %s, want %d per %s",
				text, got.Requests(), got.Period(), want.requests, want.period)
		}
	}
}

func TestInvalidRateLimitErrorNamesFieldAndShowsExample(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"60", "0", "0/m", "-1/m", "+1/m", "060/m", "60/min", "60/M", "60/d", "60/",
		"/m", "1.5/s", "1e3/s", "60 / m", "10/5m", "60/m/m", "1000001/h", strings.Repeat("9", 500) + "/s", `""`} {
		_, err := parseRate("http://a", text)
		if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), "mesh.yaml:5:7: rate: ") ||
			!strings.Contains(err.Error(), "such as 60/m") || len(err.Error()) > 250 {
			t.Errorf("rate %.20s: got error %v, want an Invalid error of at most 250 bytes with the position, the field and an example",
				text, err)
		}
	}
}

func FuzzRate(f *testing.F) {
	for _, seed := range []string{"60/m", "1/h", "1000000/s", "0/m", "-1/m", "060/m", "1.5/s", "60", ""} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		var rate resource.Rate
		if err := rate.UnmarshalText([]byte(text)); err != nil {
			if !fault.Is(err, fault.Invalid) || rate != (resource.Rate{}) {
				t.Fatalf("UnmarshalText(%q) = %q, error %v; want the zero rate and an Invalid error", text, rate, err)
			}
			return
		}
		if rate.String() != text || rate.Requests() < 1 || rate.Period() < time.Duration(rate.Requests()) {
			t.Fatalf("rate %q = %d requests per %s, want it to round-trip, with at least one request and at most one per nanosecond",
				text, rate.Requests(), rate.Period())
		}
	})
}
