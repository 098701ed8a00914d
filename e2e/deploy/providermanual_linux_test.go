package deploy_test

import (
	"encoding/hex"
	"encoding/json"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// The manual's examples assume that the reader already has these resources.
const (
	assumedSettings = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\n" +
		"sign_in_host: auth.example.com\n"
	assumedProvider = "kind: IdentityProvider\nname: okta\n" +
		"oidc: {issuer: 'https://okta.example.com', client_id: mesh}\n"
)

var (
	yamlExample  = regexp.MustCompile("(?ms)^ *```yaml\n(.*?)^ *```$")
	otherFile    = regexp.MustCompile(`^(# (in )?(node|tests)\.yaml\n|name: )`)
	wordBoundary = regexp.MustCompile(`([a-z])([A-Z])`)
)

// TestTerraformAppliesManualExamples creates the resources of each page of the manual in one run, and deletes them.
func TestTerraformAppliesManualExamples(t *testing.T) {
	t.Parallel()
	if !harness.InOwnNetwork(t) { // the examples name real hosts, which the leader would contact
		return
	}

	m, _ := harness.StartControlNode(t, harness.Binary(t))
	tf := newTerraform(t, append(m.Env, "IAPMESH_PROFILE="+m.Profile)).withFastStartup()
	tf.write()

	pages := []string{"../README.md"}
	must.Do(t, filepath.WalkDir("../docs", func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, ".md") {
			pages = append(pages, path)
		}
		return err
	}))

	applied := 0
	for _, page := range pages {
		docs := examplesOf(t, page)
		if len(docs) == 0 {
			continue
		}

		// The examples have no Terraform references that would order them, so the parallelism must be high enough
		// for every resource to wait for the others.
		t.Log(page)
		harness.WriteFile(t, filepath.Join(tf.dir, "page.tf.json"), asTerraform(t, docs))
		tf.run("apply -auto-approve -parallelism=100")

		inForce := m.Run("get", "all", "-o", "json")
		for _, d := range docs {
			if !strings.Contains(inForce, hex.EncodeToString(d.Hash[:])) {
				t.Errorf("%s: %s is missing from the mesh or differs from the page's example", page, d.Ref())
			}
		}

		tf.run("plan -detailed-exitcode", "No changes")
		tf.run("destroy -auto-approve -parallelism=100 -refresh=false") // the plan has just read everything
		applied++
	}

	if applied < 10 {
		t.Errorf("found resources on only %d pages, want at least 10; check that yamlExample still matches the examples",
			applied)
	}
}

// examplesOf returns the resources in a page's examples, together with the resources that the examples
// assume. It returns nil if the page has no resources.
func examplesOf(t *testing.T, page string) []resource.Document {
	t.Helper()
	docs := map[resource.Ref]resource.Document{}
	add := func(text string) {
		for _, d := range must.Get(resource.Parse(page, []byte(text))) {
			if _, has := docs[d.Ref()]; !has {
				docs[d.Ref()] = d
			}
		}
	}

	for _, example := range yamlExample.FindAllStringSubmatch(string(must.Get(os.ReadFile(page))), -1) {
		if !otherFile.MatchString(example[1]) {
			add(strings.Replace(example[1], "# in Settings\n", assumedSettings, 1))
		}
	}
	if len(docs) == 0 {
		return nil
	}

	add(assumedSettings + "---\n" + assumedProvider)
	return slices.Collect(maps.Values(docs))
}

// asTerraform writes resources in Terraform's JSON syntax.
func asTerraform(t *testing.T, docs []resource.Document) string {
	t.Helper()
	type attributes = map[string]json.RawMessage
	byType := map[string]map[string]attributes{}
	for _, d := range docs {
		var fields attributes
		must.Do(t, json.Unmarshal(d.JSON, &fields))
		delete(fields, "kind")

		kind := "iapmesh_" + strings.ToLower(wordBoundary.ReplaceAllString(d.Ref().Kind, "${1}_$2"))
		if byType[kind] == nil {
			byType[kind] = map[string]attributes{}
		}
		byType[kind]["r-"+strings.ReplaceAll(d.Ref().Name, ".", "_")] = fields
	}

	text := `{"resource": ` + string(must.Get(json.Marshal(byType))) + "}"
	return strings.NewReplacer("${", "$${", "%{", "%%{").Replace(text)
}
