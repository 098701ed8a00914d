package e2e_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// checkOlderCLI runs the commands that read stored resources against the mesh of buildNextRelease, in which
// Route/app already has a new field and has denied ana.
func checkOlderCLI(t *testing.T, m *harness.MixedMesh, next string, ana harness.Member) {
	older, newer := m.By(harness.Binary(t)), m.By(next)
	expect := func(fails bool, command string, want ...string) {
		t.Helper()
		out, err := older.Try(strings.Fields(command)...)
		for _, text := range want {
			if all := fmt.Sprint(out, err); (err != nil) != fails || !strings.Contains(all, text) {
				t.Errorf("iapmesh %s: want failure = %t and output containing %q, got:\n%s", command, fails, text, all)
			}
		}
	}
	file := func(text string) string { return " -f " + m.Write("skew.yaml", text) }
	route := func(name string) string {
		return strings.Replace(m.Route(name, "/", ""), harness.MixedAppHost, name+"."+harness.MixedAppHost, 1)
	}
	const diff, dropped = "diff --requests 0", "would drop a stored field"

	t.Log("new fields and values of routes affect only their hosts")
	newer.Run("apply", "-f", m.Write("enum.yaml", route("enum")+"max_staleness: 1h\non_stale: queue\n"))
	expect(false, diff+" --strict"+file(route("wiki")), "grants access to wiki", "cannot evaluate Route/enum")
	expect(false, "apply --strict"+file(route("wiki")), "create")
	expect(false, "get routes", "in group dev/staff", "not evaluated", "enum."+harness.MixedAppHost)
	expect(false, "describe route app -o json", `"require_device"`, `"not_evaluated"`)
	expect(false, "explain "+deniedRequest(t, newer), "was denied", "current decision is unknown", "require_device")

	t.Log("a hand-written file cannot drop fields that the CLI does not know")
	for _, text := range []string{m.Route("app", "/", ""), route("enum") + "---\n" + route("chat")} {
		expect(false, diff+" -o json"+file(text), dropped, `"not_checked"`, `"not_proven"`)
		expect(true, "apply"+file(text), dropped)
	}

	t.Log("a new kind and a new setting may affect every route")
	newer.Run("apply", "-f", m.Write("kind.yaml",
		newer.Run("get", "settings", "-o", "yaml")+"\nlockdown: true\n---\nkind: Quota\nname: daily\n"))
	expect(false, diff+file(route("chat")), "Who may gain or lose access to chat", "Quota/daily, Settings/mesh (not proven)")
	expect(true, diff+" --strict"+file(route("chat")), "not proven")
	expect(false, "get route wiki", "not proven")
	before := newer.Run("get", "all", "-o", "wide")

	t.Log("an export keeps the unknown fields, and its other resources can be edited")
	export := older.Run("get", "all", "-o", "yaml")
	expect(true, "test policy -t "+m.Write("tests.yaml", "")+file(export), `unknown field "lockdown"`)
	expect(true, "apply"+file(strings.Replace(export, "name: wiki\n", "name: wiki\ntitel: x\n", 1)), `"titel"`)
	expect(true, "apply"+file(strings.Replace(export, "name: app\n", "name: app\ntitle: x\n", 1)), "cannot edit it")
	expect(true, "apply"+file(strings.Replace(export, "require_device: true\n", "", 1)), dropped)
	expect(false, "apply -o json"+file(strings.Replace(export, "name: wiki\n", "name: wiki\ntitle: x\n", 1)),
		`"update"`, "leaves it unchanged")
	expect(false, "undo --yes --reason test "+lastRevision(t, older), "Route/wiki")

	t.Log("undo restores unknown fields, and --prune keeps resources that have them")
	expect(false, "delete route enum", "deleted")
	expect(false, "history "+lastRevision(t, older), "-on_stale: queue")
	expect(false, "undo --yes --reason test "+lastRevision(t, older), "Route/enum")

	var readable []string
	for text := range strings.SplitSeq(older.Run("get", "all", "-o", "yaml"), "\n---\n") {
		if !strings.Contains(text, "kind: Quota") && !strings.Contains(text, "require_device") {
			readable = append(readable, text)
		}
	}
	expect(false, "apply --prune --yes"+file(strings.Join(readable, "\n---\n")), "unchanged")
	if after := newer.Run("get", "all", "-o", "wide"); after != before {
		t.Errorf("the older CLI changed the configuration, want it unchanged; before:\n%s\nafter:\n%s", before, after)
	}

	t.Log("commands that the mesh evaluates still work with the older CLI")
	expect(false, "access "+ana.Email, "app!0")
	expect(false, "status", "ctl-eu")
}

func lastRevision(t *testing.T, c *harness.CommandLine) string {
	t.Helper()
	var history struct{ Changes []struct{ Revision string } }
	if err := json.Unmarshal([]byte(c.Run("history", "-o", "json")), &history); err != nil {
		t.Fatal(err)
	}
	return history.Changes[0].Revision
}

// deniedRequest returns the ID of a request to which the deny rule of Route/app applied.
func deniedRequest(t *testing.T, c *harness.CommandLine) (id string) {
	t.Helper()
	harness.Eventually(t, harness.DoneWithin, "the denial is in the audit log", func() error {
		out, err := c.Try("query", "audit", "--decision", "deny", "-o", "json")
		if err != nil {
			return err
		}

		for line := range strings.Lines(out) {
			if _, rest, ok := strings.Cut(line, `"request_id":"`); ok && strings.Contains(line, "app!0") {
				id, _, _ = strings.Cut(rest, `"`)
				return nil
			}
		}
		return fmt.Errorf("found only %s", out)
	})
	return id
}
