package version

import (
	"cmp"
	"os"
	"regexp"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const commit = "143fa69a0c03d5cf2c9760ca54b77be1ab279a1e"

func TestDescribeDerivesVersionFromBuildInfo(t *testing.T) {
	t.Parallel()
	clone := func(modified string) *debug.BuildInfo {
		return &debug.BuildInfo{Settings: []debug.BuildSetting{{Key: "vcs", Value: "git"},
			{Key: "vcs.revision", Value: commit}, {Key: "vcs.time", Value: "2026-12-25T20:37:53Z"},
			{Key: "vcs.modified", Value: modified}}}
	}
	module := func(version string) *debug.BuildInfo {
		return &debug.BuildInfo{Main: debug.Module{Version: version}}
	}
	const later = "v0.2.1-0.20261225203753-143fa69a0c03"
	unknown := Build{Version: "v0.2.1-0.unknown"}

	for name, tc := range map[string]struct {
		last, this, stamp string
		info              *debug.BuildInfo
		want              Build
	}{
		"make build":           {"0.2", "", commit + ",1798231073,false", nil, Build{later, commit, false}},
		"make build, modified": {"0.2", "", commit + ",1798231073,true", nil, Build{later + "+dirty", commit, true}},
		"go install":           {"0.2", "", "", clone("false"), Build{later, commit, false}},
		"go install, modified": {"0.2", "", "", clone("true"), Build{later + "+dirty", commit, true}},
		"module proxy": {"0.2", "", "", module("v0.0.0-20261225203753-143fa69a0c03"),
			Build{later, commit[:12], false}},
		"source archive":    {"0.2", "", "", module("(devel)"), unknown},
		"damaged stamp":     {"0.2", "", "fatal: not a repository,,", nil, unknown},
		"after a patch":     {"0.2.9", "", "", nil, Build{Version: "v0.2.10-0.unknown"}},
		"release":           {"0.2", "0.3", "", clone("false"), Build{"v0.3.0", commit, false}},
		"release, modified": {"0.2", "0.3", "", clone("true"), Build{"v0.3.0+dirty", commit, true}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got := describe(tc.last, tc.this, originOf(tc.stamp, tc.info))
			if got != tc.want {
				t.Errorf("describe = %+v, want %+v", got, tc.want)
			}
			if len(got.Version) > 64 {
				t.Errorf("version %q is longer than the 64 bytes that gossip and reports allow", got.Version)
			}
		})
	}
}

// numbers parses a release such as "0.2" into its components, [0 2 0].
func numbers(t *testing.T, release string) []int {
	t.Helper()
	m := regexp.MustCompile(`^(\d+)\.(\d+)(?:\.(\d+))?$`).FindStringSubmatch(release)
	if m == nil {
		t.Fatalf("%q is not a version such as 0.2 or 0.2.1", release)
	}
	out := make([]int, 3)
	for i := range out {
		out[i], _ = strconv.Atoi(m[i+1]) // empty is 0
	}
	return out
}

func TestVersionConstantsAgreeWithReleasesFile(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../RELEASES")
	if err != nil {
		t.Fatal(err)
	}

	last := "0.0"
	for line := range strings.Lines(string(text)) {
		if line = strings.TrimSuffix(line, "\n"); line == "" || line[0] == '#' {
			continue
		}
		release, commit, _ := strings.Cut(line, " ")
		if !regexp.MustCompile(`^[0-9a-f]{40}$`).MatchString(commit) {
			t.Errorf("RELEASES: %q: want a version, a space and a full commit", line)
		}
		if slices.Compare(numbers(t, release), numbers(t, last)) <= 0 {
			t.Errorf("RELEASES: %s follows %s: want the oldest first", release, last)
		}
		last = release
	}

	if lastRelease != last {
		t.Errorf("lastRelease = %s, want %s as in the last line of RELEASES", lastRelease, last)
	}
	if this := thisRelease; this != "" && slices.Compare(numbers(t, this), numbers(t, last)) <= 0 {
		t.Errorf("thisRelease is %s, and RELEASES already has %s: make it empty", this, last)
	}
}

// Helm's provider for Terraform upgrades a chart from a directory only if its version has changed.
func TestChartVersionMatchesRelease(t *testing.T) {
	t.Parallel()
	chart, err := os.ReadFile("../../deploy/helm/iapmesh/Chart.yaml")
	if err != nil {
		t.Fatal(err)
	}

	want := strings.TrimPrefix(semantic(cmp.Or(thisRelease, lastRelease), 0), "v")
	for _, line := range []string{"version: " + want, "appVersion: " + want} {
		if !strings.Contains(string(chart), "\n"+line+"\n") {
			t.Errorf("Chart.yaml lacks the line %q", line)
		}
	}
}

func TestAfterPreviousReleaseIsTrueOnlyForNewerVersions(t *testing.T) {
	t.Parallel()
	for version, want := range map[string]bool{
		Current().Version: true, semantic(PreviousRelease, 0): false, "v0.1.0": false, "": false,
		"v0.4.1-0.20261231183924-4fa34bc5cd34": false, // what release 0.5 reports
		"v0.5.1-0.20270102111732-e57e803e72ed": false, // what release 0.6 reports
		"v0.6.1-0.20270104102834-52877b5f1152": false, // what release 0.7 reports
	} {
		if got := AfterPreviousRelease(version); got != want {
			t.Errorf("AfterPreviousRelease(%q) = %v, want %v", version, got, want)
		}
	}
}
