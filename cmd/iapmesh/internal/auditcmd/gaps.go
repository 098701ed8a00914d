package auditcmd

import (
	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// gapLines prints what is missing even from an intact audit log: records that nodes could not store, and
// records that are still waiting for storage space.
func gapLines(t *cli.Table, status *iapmeshv1.Status, runs []audit.RunReport) {
	name := cli.NodeNames(status)
	for _, run := range runs {
		if run.Gaps > 0 {
			t.Styled(cli.Yellow, "gap: %s could not store %s in run %s: see iapmesh query audit --kind gap",
				name(run.Node), phrase.Count(run.Gaps, "record"), run.Run)
		}
	}
	for _, w := range status.GetWarnings() {
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_AUDIT {
			t.Styled(cli.Yellow, "warning: %s", w.Text)
		}
	}
}
