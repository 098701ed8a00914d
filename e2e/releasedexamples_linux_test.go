package e2e_test

import (
	"archive/zip"
	"bytes"
	"io/fs"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/previous"
)

// oldestManual is the first release whose manual must keep working. See "Compatibility" in CONTRIBUTING.md.
const oldestManual = "0.8"

// Configuration that the manual's examples assume the reader already has.
const (
	assumedNode = "name: a\nregion: b\nroles: [proxy, control, aggregator]\n" +
		"listen: {mesh: '10.0.0.1:7443', proxy: '10.0.0.1:443'}\n"
	assumedSettings = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\n" +
		"sign_in_host: auth.example.com\n"
	assumedProvider = "kind: IdentityProvider\nname: okta\n" +
		"oidc: {issuer: 'https://okta.example.com', client_id: mesh}\n"
)

var (
	releaseLine = regexp.MustCompile(`(?m)^([0-9.]+) ([0-9a-f]{40})$`)
	yamlExample = regexp.MustCompile("(?ms)^ *```yaml\n(.*?)^ *```$")
	// heredocExample matches the resources that a shell example writes to a file.
	heredocExample = regexp.MustCompile(`(?ms)^cat > \S+\.yaml <<'EOF'\n(kind: .*?)^EOF$`)
)

// TestConfigExamplesFromEveryReleasedManualAreAccepted applies the configuration examples of each manual,
// including the current one, to a real leader. The leader reviews them like any change, so the test fails if
// a correct example is refused as dangerous.
func TestConfigExamplesFromEveryReleasedManualAreAccepted(t *testing.T) {
	t.Parallel()
	if !harness.InOwnNetwork(t) { // The examples name real hosts, which the leader would otherwise contact.
		return
	}

	text, err := os.ReadFile("../RELEASES")
	releases := releaseLine.FindAllStringSubmatch(string(text), -1)
	first := slices.IndexFunc(releases, func(release []string) bool { return release[1] == oldestManual })
	if err != nil || first < 0 {
		t.Fatalf("releases in RELEASES = %q (error %v), want %s among them", releases, err, oldestManual)
	}

	manuals := map[string]fs.FS{"current": os.DirFS("..")}
	for _, release := range releases[first:] {
		manuals[release[1]] = manualAt(t, release[2])
	}

	for name, manual := range manuals {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m, _ := harness.StartControlNode(t, harness.Binary(t))

			applied := 0
			for _, pattern := range []string{"README.md", "docs/*.md", "docs/*/*.md"} {
				for _, page := range must.Get(fs.Glob(manual, pattern)) {
					resources := readExamples(t, page, string(must.Get(fs.ReadFile(manual, page))))
					if resources != "" {
						appliesExamples(m, name+" "+page, resources)
						applied++
					}
				}
			}
			if applied < 30 {
				t.Errorf("only %d pages have resource examples, want at least 30; check that the pattern still matches", applied)
			}
		})
	}
}

// manualAt returns the manual at a commit.
func manualAt(t *testing.T, commit string) fs.FS {
	t.Helper()
	data, err := exec.Command("git", "-C", "..", "archive", "--format=zip", commit, "README.md", "docs").Output()
	if err != nil {
		harness.Lacks(t, "a full git clone with commit "+commit+": "+err.Error())
	}
	return must.Get(zip.NewReader(bytes.NewReader(data), int64(len(data))))
}

// readExamples validates a page's examples of node.yaml and of policy tests. It returns all other examples as
// one mesh.yaml.
func readExamples(t *testing.T, name, page string) string {
	t.Helper()
	complete := strings.NewReplacer("# in node.yaml\n", assumedNode, "# in Settings\n", assumedSettings)

	var resources []string
	examples := append(yamlExample.FindAllStringSubmatch(page, -1), heredocExample.FindAllStringSubmatch(page, -1)...)
	for i, example := range examples {
		var err error
		switch text := complete.Replace(example[1]); {
		case strings.HasPrefix(text, "# node.yaml\n"), strings.HasPrefix(text, "name: "):
			// Validate directly, because "check --config" also needs the files that the example names.
			var config node.Config
			config, err = node.ReadConfig(name, strings.NewReader(text))
			if err == nil {
				err = config.Validate()
			}
		case strings.HasPrefix(text, "# tests.yaml\n"):
			_, err = policy.ParseTests(name, []byte(text))
		default:
			resources = append(resources, text)
		}
		if err != nil {
			t.Errorf("%s, example %d is invalid: %v", name, i+1, err)
		}
	}
	return strings.Join(resources, "---\n")
}

// appliesExamples creates the resources of a page, and deletes them again: apply checks new resources more
// strictly than stored ones, so each page must start with an empty mesh.
func appliesExamples(m *harness.MixedMesh, page, text string) {
	m.T.Helper()
	docs, err := resource.Parse(page, []byte(text))
	if err != nil {
		m.T.Errorf("parse the page's examples: %v", err)
		return
	}

	var refs []string
	for _, d := range docs {
		refs = append(refs, d.Ref().String())
	}
	for ref, assumed := range map[string]string{
		"Settings/mesh": assumedSettings, "IdentityProvider/okta": assumedProvider,
	} {
		if !slices.Contains(refs, ref) {
			text += "---\n" + assumed
			refs = append(refs, ref)
		}
	}

	if _, err := m.Try("apply", "-f", m.Write("examples.yaml", text)); err != nil {
		m.T.Logf("apply the examples of %s: %v", page, err)
		previous.Check(m.T, []string{page + ": the examples are refused"})
		return
	}

	unrelated := m.Write("zone.yaml", "{kind: Zone, name: unrelated}") // apply needs a file
	m.Run("apply", "-f", unrelated, "--delete", strings.Join(refs, ","))
}
