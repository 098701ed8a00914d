package auditscenario_test

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/auditnames"
)

// exemptions maps a reason to the space-separated names that the scenario does not cover for that reason.
// No record kind may be exempt.
type exemptions map[string]string

// checkCoverage fails for each kind, event, action and filter of the product that has no case.
func (in *investigator) checkCoverage(t *testing.T) {
	kinds, events, actions := []string{"change"}, []string{}, []string{}
	for _, i := range in.items {
		kinds = append(kinds, string(i.kind))
		switch {
		case i.quantity == anyNumber: // such an entry may not occur in every run
		case i.kind == kindEvent:
			events = append(events, i.action)
		default:
			actions = append(actions, i.action)
		}
	}

	requireCases(t, "kind", productKinds(t), kinds, nil)
	requireCases(t, "event", auditnames.Events("../.."), events, exemptions{
		"needs SFTP, or a route that allows forwarding": "file forward listen agent incoming",
		"needs a real database":                         "fetch function cancel cancel_request not_cancelled",
	})
	requireCases(t, "action", productActions(), actions, exemptions{
		"needs a restore, a migration or lost data": `snapshot.restore snapshot.confirm snapshot.report-denials
			admin.recover node.recover history.missing history.settle audit.accept-loss revoke.known_keys
			state.migrate store.end-writes store.export-sign-ins feature.enable`,
		"needs more nodes, or a second owner": `control.transfer control.transfer-request node.add-role node.move
			node.release node.remove node.leave node.left key.approve`,
		"needs a rotator": "key.schedule key.rotate-request key.propose key.close-proposal",
		"needs another server": `certificate.obtain resource.read-private-key device.update-crl webhook.test
			webhook.drop`,
		"rotates an internal key": `ca.prepare ca.activate ca.prune gossip.install gossip.use gossip.remove
			group.rotate signing-key signing-key.rotate rotation.force`,
		"depends on timing": "access.end revoke.late_sign_ins",
	})

	var flags []string
	for _, q := range in.questions() {
		flags = append(flags, q.args...)
	}
	help, _ := in.run(t, "query", "audit", "--help")
	requireCases(t, "flag", productFlags(string(help)), flags, exemptions{
		"has its own check":       "--limit --action",
		"does not select records": "--help --follow --aggregator",
		"runs two other searches": "--membership",
	})

	setByFlags := strings.Fields(`user route decision from to node kind provisioning_key provisioning_keys text
		text_keys request_id session_id source_address path device region errors rate_limited limit newest
		report_coverage`)
	requireCases(t, "field of QueryRequest", productFilters(), setByFlags, exemptions{
		"does not select records":                "follow",
		"has its own check":                      "action",
		"is only set by previews and recordings": "routes first_events",
	})
}

func requireCases(t *testing.T, what string, all, covered []string, exempt exemptions) {
	t.Helper()
	excused := strings.Fields(strings.Join(slices.Collect(maps.Values(exempt)), " "))
	for _, name := range slices.Compact(slices.Sorted(slices.Values(all))) {
		if !slices.Contains(covered, name) && !slices.Contains(excused, name) {
			t.Errorf("the %s %q is not covered: add a scenario step or a question for it", what, name)
		}
	}

	for _, name := range excused {
		if slices.Contains(covered, name) || !slices.Contains(all, name) {
			t.Errorf("the %s %q is exempt although it is covered or no longer exists: remove its exemption", what, name)
		}
	}
	if len(all) == 0 {
		t.Errorf("found no %s in the product, so the coverage check tests nothing", what)
	}
}

// productKinds returns the constants of type audit.Kind, and the kinds that searches accept.
func productKinds(t *testing.T) (kinds []string) {
	kinds = auditnames.Kinds("../..")
	for _, kind := range kinds {
		if _, known := audit.WhoWrites(audit.Kind(kind)); !known {
			t.Errorf("audit.WhoWrites lacks the kind %q", kind)
		}
	}

	for _, kind := range auditfacts.SearchKinds() {
		kinds = append(kinds, string(kind))
	}
	return kinds
}

func productActions() []string {
	names := []string{audit.ActionReadRecording, audit.ActionSearch, audit.ActionExport, audit.ActionSummarize}
	for _, a := range action.All() {
		if name := a.Row().Name; name != "" { // joins have only their kind
			names = append(names, name)
		}
	}
	return names
}

func productFlags(help string) (flags []string) {
	_, own, _ := strings.Cut(help, "\nFlags:")
	own, _, _ = strings.Cut(own, "\nGlobal Flags:")
	for _, match := range regexp.MustCompile(`(?m)^ +(?:-\w, )?(--[\w-]+)`).FindAllStringSubmatch(own, -1) {
		flags = append(flags, match[1])
	}
	return flags
}

func productFilters() (names []string) {
	fields := (&iapmeshv1.QueryRequest{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		names = append(names, string(fields.Get(i).Name()))
	}
	return names
}
