package health

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ManyRegions is the largest number of regions for which the CLI and the console show every link. Above it,
// they list only the broken links.
const ManyRegions = 12

// IsBroken reports whether a link between regions is cut, or fails for some nodes.
func IsBroken(l *iapmeshv1.Link) bool {
	return l.State == iapmeshv1.LinkState_LINK_STATE_CUT || l.State == iapmeshv1.LinkState_LINK_STATE_PARTIAL
}

// LinkText describes a link in a word or two: its round-trip time if it works, and otherwise its state.
func LinkText(l *iapmeshv1.Link) string {
	switch l.State {
	case iapmeshv1.LinkState_LINK_STATE_WORKING:
		return phrase.Short(l.RoundTrip.AsDuration())
	case iapmeshv1.LinkState_LINK_STATE_CUT:
		return "cut"
	case iapmeshv1.LinkState_LINK_STATE_PARTIAL:
		return "partly cut"
	}
	return "unknown"
}

// RootCauses returns the warnings that are not just symptoms of a cut link.
func RootCauses(all []*iapmeshv1.Warning) []*iapmeshv1.Warning {
	return slices.DeleteFunc(slices.Clone(all), func(w *iapmeshv1.Warning) bool { return w.CausedBy != "" })
}
