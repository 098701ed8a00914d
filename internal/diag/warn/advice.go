package warn

import (
	"cmp"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Advice describes a kind of warning and how to resolve it.
type Advice struct {
	Title   string // contains %s for the affected node, key, route, region, host or provider
	Meaning string // the impact on users
	Do      string
	Urgent  bool // users are being denied or soon will be, or a node may be stolen
}

// AdviceFor returns the advice for a kind of warning. It returns generic advice for a kind that only a newer
// leader knows.
func AdviceFor(of iapmeshv1.WarningKind) Advice {
	if k, known := kinds[of]; known {
		return Advice{Title: k.title, Meaning: k.meaning, Do: k.do, Urgent: k.urgent}
	}
	return Advice{Title: "Warning from the leader", Do: "use a newer version of iapmesh to see the details."}
}

// CutOffRemedy is the remedy for nodes that are running but not reporting to the leader.
const CutOffRemedy = "check the firewall, routes and MTU between the cut-off nodes and the control nodes' " +
	"mesh ports. Until then, revoke with a stored profile, which can reach them directly, or stop those nodes"

// AdviceAbout returns the advice for a warning. The text may be more specific than with [AdviceFor], but the
// urgency is the same.
func AdviceAbout(w *iapmeshv1.Warning) Advice {
	c := kinds[w.Kind].codes[w.Code]
	if w.CutOff {
		c = cause{title: "%s is running, but cut off", do: CutOffRemedy + ".",
			meaning: "A cut-off node receives no changes, so it may still serve revoked users."}
	}

	a := AdviceFor(w.Kind)
	a.Title, a.Meaning, a.Do = cmp.Or(c.title, a.Title), cmp.Or(c.meaning, a.Meaning), cmp.Or(c.do, a.Do)
	return a
}
