package collect_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// The binary of release 0.6 wrote, packed and indexed testdata/store-0.6. Ana and Bob each download 200 kB
// slowly, and Ana is blocked and unblocked. A service calls before and after its key is revoked, a proxy
// tries to join with a revoked key, and the route wiki is updated.
func TestSearchOfStoreWrittenByRelease06ReturnsCompleteResults(t *testing.T) {
	t.Parallel()
	const serviceKey, proxyKey = "pr5botvtcgttgafx", "v7dd3hlnru5jiein"

	// With these settings, the old index differs from a current one only in its version.
	a := &archiveFixture{dir: t.TempDir(), settings: func(c *collect.Config) {
		c.SegmentBytes = 300_000
		c.Writer = func(node string) *audit.Writer {
			return &audit.Writer{Node: node, Region: "eu", ProvisioningKey: "emm5cdfvb66bmty5", Control: true,
				Proxy: true}
		}
	}}
	if err := os.CopyFS(a.dir, os.DirFS("testdata/store-0.6")); err != nil {
		t.Fatal(err)
	}
	a.reopen(t)
	defer a.Close()

	check := func(stage string, wantIndexed int) {
		for _, tc := range []answerCase{
			{&query{User: "ana@example.com"},
				"sign_in groups sign_in decision decision outcome:200000 revoke.user revocation.lift", ""},
			{&query{ProvisioningKey: serviceKey}, "key.issue decision outcome:200000 key.revoke decision", ""},
			{&query{Text: proxyKey}, "key.issue key.revoke join", ""},
			{&query{SourceAddress: "127.0.0.1", Kind: "join"}, "join", ""},
			{&query{SourceAddress: "127.0.0.1", Kind: "change"}, "", "record_without_source"},
			{&query{Route: "wiki", Kind: "change"}, "apply apply", ""},
			{&query{Decision: audit.Deny}, "decision join refusals refusals", "count_may_repeat"},
		} {
			records, gaps := searchWithGaps(t, a, tc.req)
			if got := actionsOf(records); got != tc.names || gaps != tc.gaps {
				t.Errorf("%s: %v\n got %s, gaps %q\nwant %s, gaps %q", stage, tc.req, got, gaps, tc.names, tc.gaps)
			}
		}

		if got := must.Get(a.CheckIndex(t.Context(), nil)); got.Checked != wantIndexed || len(got.Wrong) > 0 {
			t.Errorf("%s: CheckIndex = %+v, want %d files checked and none wrong", stage, got, wantIndexed)
		}
	}

	check("with the old index", 0)
	a.archive(t, 0)
	check("with the new index", 1)
}

// actionsOf lists the actions of records, with the size of each large response.
func actionsOf(records []audit.Record) string {
	var actions []string
	for _, r := range records {
		action := auditfacts.Of(&r).Action
		if r.BytesOut > 1000 {
			action += fmt.Sprint(":", r.BytesOut)
		}
		actions = append(actions, action)
	}
	return strings.Join(actions, " ")
}
