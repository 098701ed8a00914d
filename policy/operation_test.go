package policy_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/policy"
)

func tool(name string) edit    { return func(r *policy.Request) { r.Operation.Tool = name } }
func account(name string) edit { return func(r *policy.Request) { r.Operation.Account = name } }

func TestCedarReadsToolAndAccount(t *testing.T) {
	t.Parallel()
	set := compile(t, wiki(t, `[{anyone: true}]`, "", `
		@id("tool") forbid(principal, action, resource) when { context has tool && context.tool like "drop*" };
		@id("account") forbid(principal, action, resource) when { context has account && context.account == "root" };`))
	for want, requests := range map[string][]*policy.Request{
		"allowed by wiki#0":    {anaReads(), anaReads(tool("root")), anaReads(account("drop"))},
		"forbidden by tool":    {anaReads(tool("drop_table"))},
		"forbidden by account": {anaReads(account("root"))},
	} {
		for _, r := range requests {
			if got := set.Decide(r).Reason; got != want {
				t.Errorf("%+v: %s, want %s", r.Operation, got, want)
			}
		}
	}
}
