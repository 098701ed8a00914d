package docs_test

import (
	"os"
	"regexp"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestCIGuideServicesGetOnlyAdminTokens(t *testing.T) {
	t.Parallel()
	examples := regexp.MustCompile("(?s)```yaml\n(kind: Service.*?)```").FindAllSubmatch(must.Get(os.ReadFile("ci.md")), -1)
	if len(examples) == 0 {
		t.Fatal("ci.md has no Service example, want at least one")
	}

	for _, example := range examples {
		for _, d := range must.Get(resource.Parse("ci.md", example[1])) {
			if s, ok := d.Spec.(*resource.Service); ok && !s.HasOnlyAdminTokens() {
				t.Errorf("%s has a token rule without admin_only", d.Ref())
			}
		}
	}
}
