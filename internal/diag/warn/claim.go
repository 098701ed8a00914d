package warn

import iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"

// Claim limits the subjects about which a node may report a kind of warning, because the node may be
// compromised. The leader checks each claim against its view.
type Claim int

// The values of Claim.
const (
	NotReportable       Claim = iota // only the leader raises the warning
	AboutItself                      // the node's own ID
	AboutRoute                       // the name of a route
	AboutRulesOfRoute                // Route/NAME
	AboutProxy                       // a proxy's ID, reported by a control node
	AboutOwnCertificate              // the node's own ID, or a secret that the node may hold
	AboutJoinKey                     // a key for future joins
)

// ClaimOf returns what a node may report with a kind of warning.
func ClaimOf(of iapmeshv1.WarningKind) Claim { return kinds[of].claim }

// FromNode returns the parts of a reported warning that the leader accepts. A node cannot choose the command,
// or use a code that only the leader raises.
func FromNode(w *iapmeshv1.Warning) *iapmeshv1.Warning {
	k := kinds[w.Kind]
	accepted := &iapmeshv1.Warning{Kind: w.Kind, Subject: w.Subject, Text: w.Text, Since: w.Since,
		Command: k.command, Objects: w.Objects, Incomplete: w.Incomplete}
	if k.codes[w.Code].reportable {
		accepted.Code = w.Code
	}
	return accepted
}
