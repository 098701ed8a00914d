package scheme_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

func TestSchemeIsLookedUpByURLOrClientName(t *testing.T) {
	t.Parallel()
	for url, want := range map[string]string{
		"tcp://a:1": "tcp", "ssh://a:22": "ssh", "postgres://a:1": "postgres",
		"postgresql://a:1": "", "SSH://a:22": "", "https://ssh:1": "", "unix:/ssh": "", "": "",
	} {
		if got := scheme.Of(url); got.Name != want || got.Tunnel() != (want != "") {
			t.Errorf("Of(%q) = %+v, want %q", url, got, want)
		}
	}

	for name, want := range map[string]string{"postgresql": "postgres", "ssh": "ssh", "https": "", "": ""} {
		if got := scheme.OfClient(name); got.Name != want {
			t.Errorf("OfClient(%q) = %+v, want %q", name, got, want)
		}
	}
}

func TestListedJoinsSchemesWithCommasAndConjunction(t *testing.T) {
	t.Parallel()
	ssh := func(s scheme.Scheme) bool { return s.Name == scheme.SSH }
	for want, got := range map[string]string{
		"ssh://":                      scheme.Listed(ssh, "or"),
		"https:// and ssh://":         scheme.Listed(ssh, "and", "https"),
		"http://, https:// or ssh://": scheme.Listed(ssh, "or", "http", "https"),
	} {
		if got != want {
			t.Errorf("Listed = %q, want %q", got, want)
		}
	}
}
