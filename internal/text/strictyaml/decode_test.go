package strictyaml_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
)

type config struct {
	Name   string            `yaml:"name"`
	Size   int64             `yaml:"size"`
	On     *bool             `yaml:"on"`
	Tags   map[string]string `yaml:"tags"`
	Listen struct {
		Ops string `yaml:"ops"`
	} `yaml:"listen"`
	Parts []part              `yaml:"parts"`
	Sets  map[string][]string `yaml:"sets,filled,one"`
	inner string              //nolint:unused // no field of the file: its name is unknown to the decoder
}

type part struct {
	Roles []string `yaml:"roles,filled,one"`
	Line  int      `yaml:",line"`
}

func decode(text string, into *config) error {
	docs, err := strictyaml.Parse("f", []byte(text), 1<<16)
	if err != nil || len(docs) == 0 {
		return err
	}
	return docs[0].Decode(into)
}

func TestDecodeKeepsDefaultsOfOmittedFields(t *testing.T) {
	t.Parallel()
	got := config{Name: "default", Size: 7}
	got.Listen.Ops = "127.0.0.1:1"

	const text = "on: false\ntags: {version: 1.10, since: 2026-01-01}\n" +
		"listen:\n  # ops: none\nparts:\n- {roles: proxy}\nsets: {a: 1, b: [x, y]}\n"
	err := decode(text, &got)
	if err != nil {
		t.Fatal(err)
	}

	off := false
	want := config{
		Name: "default", Size: 7, On: &off, Tags: map[string]string{"version": "1.10", "since": "2026-01-01"},
		Parts: []part{{Roles: []string{"proxy"}, Line: 6}},
		Sets:  map[string][]string{"a": {"1"}, "b": {"x", "y"}},
	}
	want.Listen.Ops = "127.0.0.1:1"

	if d := cmp.Diff(want, got, cmp.AllowUnexported(config{})); d != "" {
		t.Errorf("decoded config (-want +got):\n%s", d)
	}
}

func TestDecodeReportsAllProblemsAtOnce(t *testing.T) {
	t.Parallel()
	const text = "nmae: x\nsize: big\non: 1\ntags: [a]\nlisten: {osp: x}\nparts: [{roles: []}, ]\ninner: x\nsets: {a: []}\n"
	err := decode(text, &config{})

	want := []string{
		`f:1:1: unknown field "nmae": did you mean "name"?`,
		`f:2:7: size: must be a whole number`,
		`f:3:5: on: must be true or false`,
		`f:4:7: tags: must be a mapping`,
		`f:5:10: listen: unknown field "osp": did you mean "ops"?`,
		`f:6:17: parts[0].roles: must not be an empty list: specify at least one value`,
		`f:7:1: unknown field "inner": expected one of listen, name, on, parts, sets, size, tags`,
		`f:8:11: sets.a: must not be an empty list: specify at least one value`,
	}

	if !fault.Is(err, fault.Invalid) {
		t.Fatalf("Decode: got error %v, want Invalid", err)
	}
	if d := cmp.Diff(want, strings.Split(err.Error(), "\n")); d != "" {
		t.Errorf("reported problems (-want +got):\n%s", d)
	}
}

func TestLineOfReturnsLineOfFieldOrNearestParent(t *testing.T) {
	t.Parallel()
	const text = "# first\nname: x\nparts:\n- roles: a\n- roles: b\n  line: 1\n"
	docs, err := strictyaml.Parse("f", []byte(text), 1<<16)
	if err != nil {
		t.Fatal(err)
	}

	for field, want := range map[string]int{
		"name": 2, "parts": 3, "parts[1]": 5, "parts[1].line": 6, "parts[9].line": 3, "none": 0, "": 0,
	} {
		if got := docs[0].LineOf(field); got != want {
			t.Errorf("LineOf(%q) = %d, want %d", field, got, want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, seed := range []string{
		"name: x\nsize: 3\ntags: {a: b}\n", "&a [*a]", "? [a]\n: b", "!!map {on: !!bool true}", "parts:\n-\n- ~",
		"- ? - x\n", "name: |\n  x\n", "{<<: {}}", "size: 0x7fffffffffffffffff",
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if err := decode(text, &config{}); err != nil && !fault.Is(err, fault.Invalid) {
			t.Fatalf("Decode: got error %v, want nil or Invalid", err)
		}
	})
}
