package previous_test

import (
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/previous"
)

func TestBreaksReportsOnlyRemovedAndNewlyRequiredNames(t *testing.T) {
	t.Parallel()
	was := previous.Names{{"a", "removed"}: false, {"a", "tightened"}: false, {"a", "relaxed"}: true,
		{"a", "required"}: true}
	is := previous.Names{{"a", "tightened"}: true, {"a", "relaxed"}: false, {"a", "required"}: true,
		{"a", "added"}: true, {"a", "optional"}: false, {"new", "required"}: true}

	want := []string{"a: added is now required", "a: removed is gone", "a: tightened is now required"}
	if diff := cmp.Diff(want, previous.Breaks(was, is)); diff != "" {
		t.Errorf("breaks (-want +got):\n%s", diff)
	}
}

func TestPreviousReleaseBreaksAreInChangelog(t *testing.T) {
	t.Parallel()
	released, _ := os.ReadFile(previous.Source(t) + "/CHANGELOG.md") // 0.8 has none
	current, err := os.ReadFile("../../CHANGELOG.md")
	must.Do(t, err)

	for found, phrase := range previous.Announced() {
		if strings.Count(string(current), phrase) <= strings.Count(string(released), phrase) {
			t.Errorf("%s, but the newest entry of CHANGELOG.md does not mention %q", found, phrase)
		}
	}
}
