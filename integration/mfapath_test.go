package integration_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// mfaRecipes returns the YAML blocks of the section "MFA for one path" in docs/step-up.md, with their names
// replaced by those that a test mesh uses. The page's route "wiki" becomes the route "echo".
func mfaRecipes(t *testing.T, upstream string) (blocks []string) {
	t.Helper()
	_, section, _ := strings.Cut(string(must.Get(os.ReadFile("../docs/step-up.md"))), "## MFA for one path\n")
	section, _, _ = strings.Cut(section, "\n## ")
	section = strings.NewReplacer("wiki.example.com", nodetest.EchoHost, "wiki", "echo", "okta/eng",
		"dev/engineering", "okta", "dev", "http://10.0.0.9:8080", upstream).Replace(section)

	for _, rest := range strings.Split(section, "```yaml\n")[1:] {
		block, _, _ := strings.Cut(rest, "```")
		blocks = append(blocks, block)
	}
	if len(blocks) != 3 {
		t.Fatalf("the section has %d examples, want the route, the policy and the second route", len(blocks))
	}
	return blocks
}

func TestDocumentedExamplesRequireMFAOnlyForAdminPath(t *testing.T) {
	t.Parallel()
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "served %s.", r.URL.RequestURI())
	}))
	t.Cleanup(app.Close)
	recipes := mfaRecipes(t, app.URL)

	for name, tc := range map[string]struct {
		recipe           string
		stepsUp, refused []string
	}{
		"a Cedar policy": {recipes[1], []string{"/admin/", "/admin", "/admin/users?page=2", "/Admin", "/admin.json"}, nil},
		"a second route": {recipes[2], []string{"/admin/", "/admin", "/admin/users?page=2"}, []string{"/Admin"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := &deviceMesh{Mesh: nodetest.Start(t, "eu-west"), t: t}
			mesh.home = mesh.In("eu-west")
			mesh.Apply(recipes[0] + "---\n" + tc.recipe)

			for _, path := range tc.stepsUp {
				ana := mesh.computer(nil)
				mesh.wantPage("/ with a password", ana.visit("/"), http.StatusOK, "served /.")
				mesh.wantPage("a similar path", ana.visit("/administrator"), http.StatusOK, "served /administrator.")

				refusal := ana.visit(path)
				mesh.wantPage(path+" with a password", refusal, http.StatusForbidden, "Verify your identity")
				mesh.wantPage(path+" after the step-up", ana.confirm(refusal), http.StatusOK, "served "+path+".")

				for _, other := range tc.refused {
					mesh.wantPage(other+" after the step-up", ana.visit(other), http.StatusForbidden, "is ambiguous")
				}
			}

			for _, path := range tc.refused {
				mesh.wantPage(path+" with a password", mesh.computer(nil).visit(path), http.StatusForbidden,
					"is ambiguous")
			}
		})
	}
}
