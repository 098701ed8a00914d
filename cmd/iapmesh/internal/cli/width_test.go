package cli

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestTableAlignsWideCharacters(t *testing.T) {
	t.Parallel()
	table := Table{Paint: Painter(false)}
	table.Row("山田", "a")
	table.Row("yamada", "b")

	var out strings.Builder
	must.Do(t, table.Flush(&out))

	if want := "山田    a\nyamada  b\n"; out.String() != want {
		t.Errorf("table = %q, want %q", out.String(), want)
	}
}
