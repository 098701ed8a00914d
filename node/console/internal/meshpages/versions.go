package meshpages

import (
	"strings"

	"golang.org/x/mod/semver"

	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

// olderRelease is the badge of a node that runs an older version than another node.
const olderRelease = "older release"

// newestVersion returns the newest version among the nodes in the status, which lists every control node.
func newestVersion(r *web.Request) (newest string) {
	for _, s := range r.Status().Nodes {
		if v := s.GetReport().GetVersion(); s.Live && semver.Compare(v, newest) > 0 {
			newest = v
		}
	}
	return newest
}

// isOlder reports whether a version is known to be older than newest. A build without a commit, such as
// v0.7.1-0.unknown, cannot be compared with other builds that follow the same release.
func isOlder(version, newest string) bool {
	if strings.Contains(version+newest, "-0.unknown") {
		version, _, _ = strings.Cut(version, "-")
		newest, _, _ = strings.Cut(newest, "-")
	}
	return semver.IsValid(version) && semver.Compare(version, newest) < 0
}
