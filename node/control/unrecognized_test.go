package control_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestUnrecognizedWarningsAreAttributedToReportingNode(t *testing.T) {
	t.Parallel()
	const unrecognized = iapmeshv1.WarningKind_WARNING_KIND_UNRECOGNIZED
	w := startRegions(t)
	proxy := w.proxyIn("eu-west", "front")
	w.allNodesReport()
	report := func(warnings ...*iapmeshv1.Warning) []*iapmeshv1.Warning {
		w.Reports.Set(proxy.id(), &iapmeshv1.NodeReport{Warnings: warnings})
		return slices.DeleteFunc(w.Warnings(t.Context(), w.view()),
			func(shown *iapmeshv1.Warning) bool { return !strings.Contains(shown.Text, "fan") })
	}
	if warn.AdviceFor(unrecognized).Urgent {
		t.Error("unrecognized warnings are urgent, so any node could raise an urgent warning")
	}

	// A kind of a later release, no kind, and an urgent kind that only the leader may raise.
	want := []*iapmeshv1.Warning{{Kind: unrecognized, Subject: proxy.id(), Text: `node front reports "a fan is broken"`,
		Code: "unrecognized", Objects: diag.Node.Refs(proxy.id())}}
	for _, kind := range []iapmeshv1.WarningKind{9999, 0, iapmeshv1.WarningKind_WARNING_KIND_RESTORATION} {
		got := report(&iapmeshv1.Warning{Kind: kind, Subject: "another", Text: "a fan is broken", Command: "reboot"})
		if diff := cmp.Diff(want, got, protocmp.Transform()); diff != "" {
			t.Errorf("kind %v (-want +got):\n%s", kind, diff)
		}
	}

	for _, kind := range []iapmeshv1.WarningKind{
		iapmeshv1.WarningKind_WARNING_KIND_DISK, iapmeshv1.WarningKind_WARNING_KIND_GOSSIP,
	} {
		if got := report(&iapmeshv1.Warning{Kind: kind, Subject: "another", Text: "a fan is broken"}); len(got) > 0 {
			t.Errorf("a warning of the expected kind %v with a wrong subject is shown: %v", kind, got)
		}
	}

	report(slices.Repeat([]*iapmeshv1.Warning{{Kind: 9999, Text: "fan\nerror: forged"}}, 10)...)
	w.wantWarning("with many warnings", unrecognized, `"fan\nerror: forged" and 7 more`)

	w.pass(keyring.LiveWithin+1, proxy)
	w.wantWarning("while the node is silent", unrecognized, "")
}
