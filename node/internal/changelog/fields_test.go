package changelog

import (
	"slices"
	"strings"
	"testing"
)

func TestRestoredFields(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ last, current, next, want string }{
		"scalar":         {`"a":1,"b":1`, `"a":2,"b":1`, `"a":1,"b":2`, "a"},
		"third value":    {`"a":"x"`, `"a":"y"`, `"a":"z"`, ""},
		"new field":      {``, `"a":{"b":true}`, `"c":1`, "a.b"},
		"empty object":   {``, `"a":{}`, ``, "a"},
		"object adopted": {``, `"a":{}`, `"a":{"b":1}`, ""},
		"order":          {`"a":[1,2]`, `"a":[2,1]`, `"a":[1,2]`, "a"},
		"item returns":   {`"a":[{"g":[1,2]}]`, `"a":[{"g":[1]}]`, `"a":[{"g":[4]},{"g":[1,2,3]}]`, "a.g"},
		"item dropped":   {``, `"a":[{"g":[1]}]`, `"a":[{"g":[2]}]`, "a.g"},
		"item adopted":   {`"a":[{"g":[1]}]`, `"a":[{"g":[1]},{"g":[2]}]`, `"a":[{"g":[2,3]}]`, ""},
		"third upstream": {`"a":[{"u":1}]`, `"a":[{"u":2}]`, `"a":[{"u":3}]`, ""},
		"lost upstream":  {`"a":[{"u":1}]`, `"a":[{"u":1},{"u":2}]`, `"a":[{"u":1},{"u":3}]`, "a.u"},
		"condition lost": {`"a":[{"g":1}]`, `"a":[{"g":1,"m":true}]`, `"a":[{"g":1},{"g":2,"m":true}]`, "a"},
		"line dropped":   {`"a":"x"`, `"a":"x\ny"`, `"a":"x\nz"`, "a"},
		"line adopted":   {`"a":"x"`, `"a":"x\ny"`, `"a":"x\n  y\nz"`, ""},
	} {
		version := func(members string) fields { return flatten([]byte("{" + members + "}")) }

		var paths []string
		for _, v := range restored(version(tc.last), version(tc.current), version(tc.next)) {
			paths = append(paths, v.path)
		}
		if got := strings.Join(slices.Compact(paths), " "); got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}
