package deploy_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
)

// awsPlan is the resource_changes of `terraform show -json`, which includes unchanged resources.
type awsPlan []awsChange

type awsChange struct {
	Address, Mode, Type string
	Index               json.RawMessage
	Change              struct {
		Actions       []string
		Before, After *awsValues
	}
}

// awsValues has the attributes that the tests read. An attribute that is unknown in the plan is empty.
type awsValues struct {
	ID, Region     string
	InstanceType   string   `json:"instance_type"`
	UserData       string   `json:"user_data"`
	Groups         []string `json:"security_groups"`
	TemplateGroups []string `json:"vpc_security_group_ids"`
	Group          string   `json:"security_group_id"`
	Protocol       string   `json:"ip_protocol"`
	Port           int      `json:"from_port"`
	CIDR           string   `json:"cidr_ipv4"`
	PrefixList     string   `json:"prefix_list_id"`
	Entry          []struct{ CIDR string }
	LaunchTemplate []struct{ Version string } `json:"launch_template"`
	Min            int                        `json:"min_size"`
	Max            int                        `json:"max_size"`
	Subnets        []string                   `json:"vpc_zone_identifier"`
}

func (c awsChange) is(action string) bool { return slices.Contains(c.Change.Actions, action) }

// access lists which networks can connect to which ports, as in "eu-west-1 balancer tcp/443 192.0.2.0/24".
// The values function selects each resource's attributes from either before or after the apply.
func (p awsPlan) access(values func(awsChange) *awsValues) []string {
	members, entries := map[string][]string{}, map[string][]string{}
	var rules []*awsValues
	for _, c := range p {
		v := values(c)
		if v == nil {
			continue
		}

		switch c.Type {
		case "aws_lb", "aws_network_interface", "aws_launch_template":
			role := map[string]string{
				"aws_lb": "balancer", "aws_network_interface": "control", "aws_launch_template": "proxy",
			}[c.Type]
			for _, group := range slices.Concat(v.Groups, v.TemplateGroups) {
				members[group] = append(members[group], v.Region+" "+role)
			}
		case prefixList:
			for _, entry := range v.Entry {
				entries[v.ID] = append(entries[v.ID], entry.CIDR)
			}
		case "aws_vpc_security_group_ingress_rule":
			rules = append(rules, v)
		}
	}
	delete(members, "")
	delete(entries, "")

	access := map[string]bool{}
	for _, rule := range rules {
		for _, member := range members[rule.Group] {
			for _, cidr := range append([]string{rule.CIDR}, entries[rule.PrefixList]...) {
				if cidr != "" {
					access[fmt.Sprintf("%s %s/%d %s", member, rule.Protocol, rule.Port, cidr)] = true
				}
			}
		}
	}
	return slices.Sorted(maps.Keys(access))
}

func (p awsPlan) accessBefore() []string {
	return p.access(func(c awsChange) *awsValues { return c.Change.Before })
}

func (p awsPlan) accessAfter() []string {
	return p.access(func(c awsChange) *awsValues { return c.Change.After })
}

// accessThroughout lists the access that exists at every moment of the apply, whatever the order of the
// calls. It counts only the rules that do not change, and the prefix list entries that stay.
func (p awsPlan) accessThroughout() []string {
	return p.access(func(c awsChange) *awsValues {
		if c.is("create") || c.is("delete") {
			return nil
		}

		before, after := *c.Change.Before, *c.Change.After
		if before.CIDR != after.CIDR || before.PrefixList != after.PrefixList || before.Port != after.Port {
			return nil
		}
		before.Entry = slices.DeleteFunc(slices.Clone(before.Entry), func(entry struct{ CIDR string }) bool {
			return !slices.Contains(after.Entry, entry)
		})
		return &before
	})
}

// destroyed lists the stopped, replaced or deleted resources that hold data or serve traffic.
func (p awsPlan) destroyed() []string {
	var found []string
	for _, c := range p {
		before, after := c.Change.Before, c.Change.After
		// The provider stops an instance to change its type or user data.
		stopped := c.Type == "aws_instance" && c.is("update") &&
			(before.InstanceType != after.InstanceType || before.UserData != after.UserData)
		vital := slices.Contains([]string{"aws_instance", "aws_ebs_volume", "aws_autoscaling_group", "aws_lb",
			"aws_kms_key", "aws_secretsmanager_secret", "aws_iam_role"}, c.Type)

		if stopped || vital && c.is("delete") {
			name := fmt.Sprintf("%s %s %s", before.Region, c.Type, strings.Trim(string(c.Index), `"`))
			found = append(found, strings.TrimSpace(name))
		}
	}
	slices.Sort(found)
	return found
}

// refreshes counts the Auto Scaling groups that get another launch template version.
func (p awsPlan) refreshes() (count int) {
	for _, c := range p {
		if c.Type == "aws_autoscaling_group" && c.is("update") &&
			!slices.Equal(c.Change.Before.LaunchTemplate, c.Change.After.LaunchTemplate) {
			count++
		}
	}
	return count
}

// changed lists the resources of one type that the plan changes. An empty kind selects all types.
func (p awsPlan) changed(kind string) (addresses []string) {
	for _, c := range p {
		// Moto forgets some attributes of Auto Scaling groups and their policies, so every plan updates them.
		forgotten := strings.HasPrefix(c.Type, "aws_autoscaling_") && c.is("update") &&
			cmp.Equal(c.Change.Before, c.Change.After, cmpopts.EquateEmpty())

		if (kind == "" || c.Type == kind) && !c.is("no-op") && !forgotten {
			addresses = append(addresses, c.Address)
		}
	}
	return addresses
}

// check compares the plan with a row of awsEdits.
func (p awsPlan) check(t *testing.T, edit awsEdit) {
	t.Helper()
	if diff := cmp.Diff(edit.destroys, p.destroyed(), cmpopts.EquateEmpty()); diff != "" {
		t.Errorf("stopped, replaced or deleted resources (-want +got):\n%s", diff)
	}
	if got := p.refreshes(); got != edit.refreshes {
		t.Errorf("the plan replaces the proxies of %d regions, want %d", got, edit.refreshes)
	}
	if edit.changes != "" && len(p.changed(edit.changes)) == 0 {
		t.Errorf("the plan changes no resource of type %s, want at least one; it changes only %q",
			edit.changes, p.changed(""))
	}

	throughout := p.accessThroughout()
	for _, access := range p.accessBefore() {
		want := edit.closes == "" || !regexp.MustCompile(edit.closes).MatchString(access)
		if got := slices.Contains(throughout, access); got != want {
			t.Errorf("access %q stays open throughout the apply = %t, want %t", access, got, want)
		}
	}

	opened := slices.Contains(p.accessAfter(), edit.opens) && !slices.Contains(p.accessBefore(), edit.opens)
	if edit.opens != "" && !opened {
		t.Errorf("the plan does not open %s: access afterwards is %q", edit.opens, p.accessAfter())
	}
}
