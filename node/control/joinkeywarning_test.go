package control_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestJoinKeyWarningIsShownOnlyForReusableKeysOfReportingNode(t *testing.T) {
	t.Parallel()
	const kind = iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY
	w := startRegions(t)
	fleet := w.issue(nil)
	oneOff := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(1) })
	site := w.issue(private)
	proxy, plant := w.proxyIn("eu-west", "px-1").id(), w.inPlant(site, "plant-1").id()

	for name, tc := range map[string]struct{ node, key, want string }{
		"a key for later joins":          {proxy, fleet.ID(), "on px-1, it is dead"},
		"a one-off key":                  {proxy, oneOff.ID(), ""},
		"an unknown key":                 {proxy, "unknown", ""},
		"a private node's key":           {plant, site.ID(), "on plant-1, it is dead"},
		"another key, by a private node": {plant, fleet.ID(), ""},
	} {
		w.Reports.Set(tc.node, &iapmeshv1.NodeReport{
			Warnings: []*iapmeshv1.Warning{{Kind: kind, Subject: tc.key, Text: "it is dead"}}})
		w.wantWarning(name, kind, tc.want)
		w.Reports.Set(tc.node, &iapmeshv1.NodeReport{})
	}
}
