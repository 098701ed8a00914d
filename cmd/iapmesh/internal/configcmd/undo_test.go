package configcmd

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestUndoChangesNothingAfterDeclineOrConcurrentEdit(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	c := clitest.NewContext(t, mesh.Profile(), "")
	var stderr strings.Builder
	c.Stderr = &stderr

	applied := must.Get(cli.Unary(t.Context(), c, iapmeshv1.ConfigServiceClient.Apply, &iapmeshv1.ApplyRequest{
		Resources: []*iapmeshv1.Resource{
			{Kind: "Zone", Name: "z", Spec: []byte(`{"kind":"Zone","name":"z"}`), Source: "terraform"}}}))
	created := cli.RevisionText(applied.Rollout.Revision)
	undo := func(revision string, answer func() string) error {
		ask := func(string, bool) (string, error) { return answer(), nil }
		return (&undoRun{revision: revision, reason: "typo", ask: ask}).run(t.Context(), c)
	}

	if err := undo(created, func() string { return "no" }); !errors.Is(err, cli.ErrDeclined) {
		t.Errorf("undo after answering no: got error %v, want ErrDeclined", err)
	}
	if !strings.Contains(stderr.String(), "warning: Zone/z is managed by Terraform") {
		t.Errorf("undo preview lacks the warning that Terraform manages Zone/z:\n%s", &stderr)
	}

	var edited string
	err := undo(created, func() string {
		rollout := mesh.Apply("kind: Zone\nname: z\nparents: [p]\n---\nkind: Zone\nname: p")
		edited = cli.RevisionText(rollout.Revision)
		return "yes"
	})
	if !strings.Contains(fmt.Sprint(err), "Zone/z: somebody changed it") {
		t.Errorf("undo after an edit during the prompt: got error %v, want \"somebody changed it\"", err)
	}

	for _, revision := range []string{edited, created} {
		must.Do(t, undo(revision, func() string { return "yes" }))
	}
}

func TestHistoryTableShowsBaselineAndLastRevision(t *testing.T) {
	t.Parallel()
	end := &iapmeshv1.Revision{Epoch: 1, Index: 7}
	list := &iapmeshv1.ListConfigChangesResponse{EndsAt: end,
		Changes: []*iapmeshv1.ConfigChange{{Revision: end, Baseline: true, ResourceCount: 3}}}

	got := clitest.Render(t, func(table *cli.Table) { historyRows(table, list) })
	if !strings.Contains(got, "baseline of 3 resources") || !strings.Contains(got, "ends at revision 1.7") {
		t.Errorf("history table lacks the baseline of 3 resources or the end at revision 1.7:\n%s", got)
	}
}
