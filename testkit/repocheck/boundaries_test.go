package repocheck_test

import (
	"maps"
	"path"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// boundary forbids dependencies that the layers would allow. It covers indirect imports, but not test files.
// In its patterns, "x/..." stands for x and everything below it.
type boundary struct {
	from, to []string
	through  string // if set, the dependency is allowed through this package
	reason   string
}

// dataPlane lists the packages that handle users' requests.
var dataPlane = []string{"node/proxy/...", "node/signin/login/..."}

var boundaries = []boundary{
	{
		from:   []string{"node/proxy/...", "node/signin/..."},
		to:     []string{"node/control/...", "node/console/...", "audit/collect/..."},
		reason: "a proxy reaches other roles only through their RPCs, which authorize the caller",
	},
	{
		from:   dataPlane,
		to:     []string{"node/checks/..."},
		reason: "serving a request must not depend on diagnostics",
	},
	{
		from:   []string{"node/console/..."},
		to:     []string{"node/control/..."},
		reason: "the console must call the API, which checks the administrator's role",
	},
	{
		from:   []string{"node/console/..."},
		to:     []string{"node/proxy/..."},
		reason: "the console does not forward users' requests",
	},
	{
		from:   []string{"node/control/..."},
		to:     slices.Concat(dataPlane, []string{"node/console/..."}),
		reason: "the control plane must not depend on code that serves users",
	},
	{
		from:   slices.Concat(dataPlane, []string{"node/control/...", "node/console/..."}),
		to:     []string{"cluster/raftstore", "cluster/etcdstore"},
		reason: "use cluster/store, so that the code works with both storage engines",
	},
	{
		from:    []string{"node/proxy/gateway/..."},
		to:      []string{"node/signin/session", "node/signin/service", "audit/spool"},
		through: "node/proxy/gate",
		reason:  "a gateway must use the gate, which records every decision",
	},
}

func checkBoundaries(t tree) []string {
	var findings []string
	for _, b := range boundaries {
		for _, chain := range b.crossings(t) {
			findings = append(findings, chain+": "+b.reason)
		}
	}
	return findings
}

// crossings returns the shortest chain to each import that crosses the boundary, as "a imports b imports c".
func (b boundary) crossings(t tree) (found []string) {
	reached := t.matching(b.from...)
	chains := map[string]string{}
	for _, dir := range reached {
		chains[dir] = dir
	}

	for i := 0; i < len(reached); i++ {
		for _, target := range t.importsOf(reached[i]) {
			chain := chains[reached[i]] + " imports " + target
			switch {
			case matches(b.to, target):
				found = append(found, chain)
			case target != b.through && chains[target] == "":
				chains[target] = chain
				reached = append(reached, target)
			}
		}
	}
	return found
}

// matching returns the packages that match any of the patterns, in sorted order.
func (t tree) matching(patterns ...string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t)), func(dir string) bool { return !matches(patterns, dir) })
}

// checkConsoleSections lets only node/console import a section or the console's sign-in code, so that no
// section can reach another through a shared package.
func checkConsoleSections(t tree) []string {
	const parent = "node/console/internal"

	var findings []string
	for _, dir := range t.matching(parent + "/...") {
		for _, target := range t.importsOf(dir) {
			rest, inConsole := strings.CutPrefix(target, parent+"/")
			name, _, _ := strings.Cut(rest, "/")
			isSection := inConsole && (name == "auth" || strings.HasSuffix(name, "pages"))
			if isSection && !matches([]string{path.Join(parent, name, "...")}, dir) {
				findings = append(findings, dir+" imports "+target+": move the shared code into a shared package")
			}
		}
	}
	return findings
}

// Moving a package must not silently disable its boundary.
func TestBoundariesNameExistingPackages(t *testing.T) {
	t.Parallel()
	code := must.Get(readTree(repo))

	for _, b := range boundaries {
		for _, pattern := range slices.Concat(b.from, b.to) {
			if len(code.matching(pattern)) == 0 {
				t.Errorf("the boundary pattern %s matches no package, want at least one", pattern)
			}
		}
	}
}

// Each case adds a chain of imports to the real source tree.
func TestImportRulesDetectPlantedViolations(t *testing.T) {
	t.Parallel()
	code, layers := must.Get(readTree(repo)), must.Get(readLayers(repo))

	for chain, want := range map[string]string{
		"node/proxy node/signin/fresh node/state":    "",
		"node/control internal/fresh internal/fault": "",
		"policy policy/internal/fresh":               "",
		"node/proxy/gateway/fresh node/proxy/gate":   "",

		"keyring node":                                   "which is higher",
		"internal/fault keyring":                         "which is higher",
		"node/signin/login node/access":                  "which is higher",
		"node/control node/membership":                   "which is higher",
		"policy cluster/store":                           "which is higher",
		"node/control testkit/nodetest":                  "which is higher",
		"node/console node/console/internal/web/webtest": "which is higher",

		"node/proxy node/control":                              "only through their RPCs",
		"node/signin/login node/signin/fresh node/control/txn": "node/signin/login imports node/signin/fresh imports node/control/txn",
		"node/proxy/gate audit/collect":                        "only through their RPCs",
		"node/console/internal/web node/control/txn":           "must call the API",
		"node/control/provision node/signin/login":             "code that serves users",
		"node/proxy/fresh node/console":                        "only through their RPCs",
		"node/signin/fresh node/control":                       "only through their RPCs",
		"node/proxy node/control/leader/fresh":                 "only through their RPCs",
		"node/proxy/gateway/fresh node/checks/fresh":           "depend on diagnostics",
		"node/control node/proxy/fresh":                        "code that serves users",
		"node/console node/control/leader/fresh":               "must call the API",
		"node/console node/proxy/fresh":                        "does not forward",
		"node/control cluster/raftstore":                       "both storage engines",
		"node/proxy/gateway/fresh node/signin/session":         "must use the gate",
		"node/proxy/recording audit/spool":                     "must use the gate",

		"node/console/internal/meshpages node/console/internal/userpages":       "into a shared package",
		"node/console/internal/ui node/console/internal/auth":                   "into a shared package",
		"node/console/internal/meshpages node/console/internal/meshpages/fresh": "",
	} {
		dirs, planted := strings.Fields(chain), maps.Clone(code)
		for i, dir := range dirs {
			name, next := dir+"/planted.go", dirs[i+1:min(i+2, len(dirs))]
			src := must.Get(readSource(fstest.MapFS{name: importing(next...)}, name))
			planted[dir] = append(slices.Clone(planted[dir]), src)
		}

		findings := slices.Concat(layers.check(planted), checkBoundaries(planted), checkConsoleSections(planted))
		got := strings.Join(findings, "\n")
		if (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("import chain %q: findings = %q, want them to contain %q (empty means none)", chain, got, want)
		}
	}
}
