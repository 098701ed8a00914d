package repocheck_test

import (
	"io/fs"
	"regexp"
	"testing"
)

// An operator who follows an error's advice must be able to undo it, because the diagnosis may be wrong.
func TestNoMessageAdvisesDeletingNodeData(t *testing.T) {
	t.Parallel()
	advice := regexp.MustCompile(`(?i)([,;:.]|\bor|\band|\bthen) (delete|wipe|erase) ` +
		`((its|their|the|this) (data director|directory|volume|disk|Secret\.)|%s and)`)

	sources, err := readTree(repo)
	if err != nil {
		t.Fatal(err)
	}
	for src := range sources.all {
		if src.test || src.generated {
			continue
		}

		content, err := fs.ReadFile(repo, src.path)
		if err != nil {
			t.Fatal(err)
		}
		for _, found := range advice.FindAllString(textsIn(content), -1) {
			t.Errorf("%s says %q: advise moving the data aside instead", src.path, found)
		}
	}
}
