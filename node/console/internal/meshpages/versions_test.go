package meshpages

import "testing"

func TestIsOlderComparesReleasesAndPseudoVersions(t *testing.T) {
	t.Parallel()
	const release07, main = "v0.6.1-0.20270104102834-52877b5f1152", "v0.7.1-0.20270105093000-0123456789ab"

	for _, tc := range []struct {
		version, newest string
		want            bool
	}{
		{release07, main, true},
		{main, "v0.8.0", true},
		{"v0.6.1-0.unknown", main, true},
		{main, main + "+dirty", false},
		{main, "v0.7.1-0.unknown", false},
		{"", main, false},
	} {
		if got := isOlder(tc.version, tc.newest); got != tc.want {
			t.Errorf("isOlder(%q, %q) = %t, want %t", tc.version, tc.newest, got, tc.want)
		}
	}
}

func TestNodesOfOlderReleaseAreFlagged(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 120) // only edge-100 is older

	m.shows("/nodes?q=older", "1 of 120 nodes matches", "edge-100 in sync", "v0.6.0 older release")
	m.omits("/nodes?q=ctl", "older release")
}
