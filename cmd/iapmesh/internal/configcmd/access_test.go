package configcmd

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func drawn(t *testing.T, wide bool, draw func(*cli.Table)) string {
	t.Helper()
	var out strings.Builder
	table := cli.NewTable(&out)
	table.Wide = wide
	draw(table)
	must.Do(t, table.Flush(&out))
	return out.String()
}

func TestAccessTablesFitScreen(t *testing.T) {
	t.Parallel()
	resp := &iapmeshv1.ListAccessResponse{Allowed: 4}
	for i := range 3 {
		resp.Terms = append(resp.Terms, &iapmeshv1.AccessTerm{Policy: fmt.Sprint("orders#", i),
			Who:  "in group okta/engineering or okta/site-reliability or okta/database-administrators",
			When: []string{"with account reader or writer or migrations", "from 10.0.0.0/8 or 192.168.0.0/16"}})
	}
	for i := range 4 {
		name := fmt.Sprintf("first.last%d@example.com", i)
		resp.Users = append(resp.Users, &iapmeshv1.AccessUser{Email: name, Subject: name})
		resp.Access = append(resp.Access, &iapmeshv1.Access{Route: "orders", Subject: name, Terms: resp.Terms,
			Answer: iapmeshv1.AccessAnswer_ACCESS_ANSWER_DEPENDS})
	}

	ofRoute := drawn(t, false, func(table *cli.Table) { accessToRoute(table, "orders", resp) })
	ofUsers := drawn(t, false, func(table *cli.Table) { accessOfUsers(table, resp) })
	for line := range strings.Lines(ofRoute + ofUsers) {
		if len(line) > 121 {
			t.Errorf("line has %d columns, want at most 120: %s", len(line)-1, line)
		}
	}
	if strings.Count(ofRoute, "192.168.0.0/16") != 3 || strings.Count(ofRoute, "orders#2") != 5 {
		t.Errorf("want each policy's conditions once, and its name for each user:\n%s", ofRoute)
	}

	wide := drawn(t, true, func(table *cli.Table) { accessToRoute(table, "orders", resp) })
	if why := access.Why(resp.Access[0]); strings.Count(wide, why) != 4 {
		t.Errorf("with -o wide, want %q on one line for each user:\n%s", why, wide)
	}
}

func TestPreviewHasOneHeadingForEachRoute(t *testing.T) {
	t.Parallel()
	preview := &access.Preview{Headline: "Headline", Gains: []access.Effect{
		{Route: "orders", Before: "no", After: "as reader", Anybody: []string{"anybody in okta/eng"}},
		{Route: "orders", Before: "no", After: "as owner", Users: []access.Affected{{Name: "ana@example.com"}}},
		{Route: "wiki", Before: "no", After: "yes", Example: "GET /", Anybody: []string{"anyone"}},
	}}
	const want = `
Headline

Who gains access to orders
  before   no
  who      anybody in okta/eng
    after  as reader
  who      ana@example.com
    after  as owner

Who gains access to wiki
  before       no
  after        yes
  for example  GET /
  who          anyone
`
	if got := drawn(t, false, func(table *cli.Table) { previewRows(table, preview) }); got != want {
		t.Errorf("preview:\n%s\nwant:\n%s", got, want)
	}
}
