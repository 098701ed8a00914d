package surface_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/release/surface"
)

func TestFlagsDetectsBreakingChanges(t *testing.T) {
	t.Parallel()
	const source = `package main
func flags() {
	f.StringVar(&o.region, "region", "", "the region")
	f.BoolVarP(&o.help, "help", "h", false, "print this help")
}`
	read := func(text string) (surface.Surface, error) { return surface.Flags("program", []byte(text)) }

	checkEdits(t, source, read, map[string]edit{
		"reworded":        {"the region", "a region", ""},
		"renamed":         {`"region"`, `"zone"`, "program --region: removed"},
		"other type":      {"StringVar", "IntVar", "program --region: changed"},
		"other shorthand": {`"h"`, `"x"`, "program -h: removed"},
		"required":        {"the region", "the region (required)", "program --region: is now required"},
	})
}
