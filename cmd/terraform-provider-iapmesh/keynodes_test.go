package main

import (
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestWarningListsJoinedNodesOutsideKeysNewScope(t *testing.T) {
	t.Parallel()
	key := &iapmeshv1.ProvisioningKey{SourceCidrs: []string{"10.1.0.0/16"}}
	nodes := []joinedNode{
		{&keyring.Node{Name: "px", Region: "eu", Roles: []keyring.Role{keyring.RoleProxy}}, key},
		{&keyring.Node{Name: "agg", Region: "us", Roles: []keyring.Role{keyring.RoleAggregator}}, key},
	}

	for name, tc := range map[string]struct {
		edit func(*keyModel)
		want string // empty: no warning
	}{
		"more grants":       {func(m *keyModel) { m.Grants = append(m.Grants, "control") }, ""},
		"fewer grants":      {func(m *keyModel) { m.Grants = []string{"proxy"} }, ": agg (role aggregator)."},
		"their regions":     {func(m *keyModel) { m.Regions = []string{"us", "eu"} }, ""},
		"one region":        {func(m *keyModel) { m.Regions = []string{"us"} }, ": px (region eu)."},
		"routes":            {func(m *keyModel) { m.Routes = types.StringValue("shop") }, ": px (all routes)."},
		"private":           {func(m *keyModel) { m.Private = types.BoolValue(true) }, "px (private = false)."},
		"a larger network":  {func(m *keyModel) { m.SourceCIDRs = []string{"10.0.0.0/8"} }, ""},
		"a smaller network": {func(m *keyModel) { m.SourceCIDRs = []string{"10.1.0.0/24"} }, "cidrs: agg, px."},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := &keyModel{Grants: []string{"proxy", "aggregator"}}
			tc.edit(m)
			if got := m.staleNodesText(nodes); !strings.Contains(got, tc.want) || tc.want == "" && got != "" {
				t.Errorf("staleNodesText = %q, want it to contain %q (or be empty if that is empty)", got, tc.want)
			}
		})
	}
}
