// Package version reports this binary's version and commit. It does not rely on git tags. The release comes
// from the source, and the commit comes from the linker or from the go command's build information.
package version

import (
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"golang.org/x/mod/semver"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// A test checks both constants against the RELEASES file. docs/contributing/releasing.md explains when they
// change.
const (
	lastRelease = "0.8" // the last line of RELEASES
	thisRelease = "0.9" // set only in the release commit, which RELEASES cannot list yet
)

// stamp is "COMMIT,UNIX_TIME,MODIFIED". The Makefile and release.sh set it to what tools/stamp.sh prints.
var stamp string //nolint:gochecknoglobals // the linker sets nothing else

// Build describes the version of a binary.
type Build struct {
	// Version is a semantic version of at most 64 bytes. A release is v0.3.0. A later commit has a Go
	// pseudo-version, which sorts after the release and before the next:
	// v0.3.1-0.20270105093000-0123456789ab, or v0.3.1-0.unknown. A modified tree adds +dirty.
	Version string
	// Commit is empty if the source was not in a git repository.
	Commit string
	// Modified is true if the source differed from the commit.
	Modified bool
}

// Current returns the Build of the running binary.
func Current() Build {
	info, _ := debug.ReadBuildInfo()
	return describe(lastRelease, thisRelease, originOf(stamp, info))
}

// origin is the source that a program was built from.
type origin struct {
	commit   string
	time     time.Time
	modified bool
}

const (
	pseudoTime  = "20060102150405"
	shortCommit = 12
)

var (
	stampFormat   = lazy.MustCompile(`^([0-9a-f]{40,64}),([0-9]{1,11}),(true|false)$`)
	pseudoVersion = lazy.MustCompile(`[-.]([0-9]{14})-([0-9a-f]{12})$`)
)

func originOf(stamp string, info *debug.BuildInfo) origin {
	if m := stampFormat.FindStringSubmatch(stamp); m != nil {
		seconds, _ := strconv.ParseInt(m[2], 10, 64) // validated by stampFormat
		return origin{m[1], time.Unix(seconds, 0), m[3] == "true"}
	}

	if info == nil {
		return origin{}
	}

	settings := map[string]string{}
	for _, s := range info.Settings {
		settings[s.Key] = s.Value
	}
	if at, err := time.Parse(time.RFC3339, settings["vcs.time"]); err == nil && settings["vcs"] == "git" {
		return origin{settings["vcs.revision"], at, settings["vcs.modified"] == "true"}
	}

	// `go install MODULE@COMMIT` records the commit only in the version of the module.
	if m := pseudoVersion.FindStringSubmatch(info.Main.Version); m != nil {
		if at, err := time.Parse(pseudoTime, m[1]); err == nil {
			return origin{commit: m[2], time: at}
		}
	}
	return origin{}
}

func describe(last, current string, o origin) Build {
	b := Build{Commit: o.commit, Modified: o.modified}
	switch {
	case current != "":
		b.Version = semantic(current, 0)
	case o.commit == "":
		b.Version = semantic(last, 1) + "-0.unknown"
	default:
		b.Version = semantic(last, 1) + "-0." + o.time.UTC().Format(pseudoTime) + "-" +
			o.commit[:min(len(o.commit), shortCommit)]
	}
	if o.modified {
		b.Version += "+dirty"
	}
	return b
}

// semantic converts a release such as 0.2 or 0.2.1 to v0.2.0 or v0.2.1, and increases the patch number by
// add.
func semantic(release string, add int) string {
	parts := append(strings.Split(release, "."), "0")
	patch, _ := strconv.Atoi(parts[2]) // a test checks the constants
	return "v" + parts[0] + "." + parts[1] + "." + strconv.Itoa(patch+add)
}

// PreviousRelease is the release that precedes this binary, such as "0.2". Nodes of both versions can run in
// the same mesh.
const PreviousRelease = lastRelease

// AfterPreviousRelease reports whether a [Build.Version] is newer than [PreviousRelease]. It returns false
// for an empty or malformed version.
func AfterPreviousRelease(version string) bool {
	return semver.Compare(version, semantic(PreviousRelease, 0)) > 0
}
