package resource_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func oneOf[T any](r *rand.Rand, of ...T) T { return of[r.IntN(len(of))] }

func TestYAMLLayoutDoesNotAffectParsedDocuments(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	// Each document is split into pieces, and a comment may appear between any two of them.
	documents := [][]string{
		{"kind: Route", "name: r", "hosts:", "- a.example.com", "upstreams: [", "  {url: 'http://a'}]", "deny:",
			"  - groups: [okta/x]", "    methods: read"},
		{"kind: Policy", "name: p", "cedar: |\n  // ---\n\n  forbid (principal, action, resource);"},
		{`{"kind": "Zone",`, ` "name": "z"}`},
	}

	read := func(text string) (all []string) {
		docs, err := resource.Parse("m.yaml", []byte(text))
		if err != nil {
			t.Fatalf("Parse(%q): %v", text, err)
		}
		for _, d := range docs {
			all = append(all, string(d.JSON))
		}
		return all
	}

	var want []string
	for _, pieces := range documents {
		want = append(want, read(strings.Join(pieces, "\n")+"\n")...)
	}

	comments := []string{"", "#", "# kind: Zone", "# ---", "# [[{ it's \"", "# *a &b !c", "# a\u2028zone: z",
		"# a\u0085zone: z", "#\u00a0é", "# " + strings.Repeat("[", 70)}
	separators := []string{"---", "--- ", "--- # next", "---\n---", "...\n---", "...", "---\n# kind: Zone\n---",
		"---\nnull\n---", "...\n%YAML 1.2\n---", "\uFEFF---", "---\t"}

	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 0))
		var lines []string
		for i, pieces := range documents {
			for range r.IntN(3) + min(i, 1) {
				lines = append(lines, oneOf(r, separators...))
			}
			order := r.IntN(2)
			for _, piece := range pieces {
				if !strings.Contains(piece, "\n") && r.IntN(3) == 0 {
					piece += " " + oneOf(r, comments...)
				}
				lines = append(lines, oneOf(r, comments...), piece)
			}
			lines = append(lines, comments[order])
		}

		text := oneOf(r, "", "\uFEFF") + strings.Join(lines, "\n") + oneOf(r, "", "\n", "\n---", "\n...\n")
		text = strings.ReplaceAll(text, "\n", oneOf(r, "\n", "\r\n", "\r"))
		if got := read(text); !slices.Equal(got, want) {
			t.Fatalf("seed %d: %q parsed as %q, want %q", seed, text, got, want)
		}
	}
}

func TestYAMLSyntaxErrorsGivePositionAndCause(t *testing.T) {
	t.Parallel()
	const zone = "kind: Zone\nname: a\n---\n---\nkind: Zone\n"
	for text, want := range map[string]string{
		"parents:\n  - *.example.com\n": "m.yaml:7:5: put *.example.com in quotes",
		"parents: [a, *]\n":             "m.yaml:6:14: put * in quotes",
		"parents: [@a]\n":               "m.yaml:6:11: put @a in quotes",
		"parents: [! a]\n":              "m.yaml:6:11: tags are not allowed",
		"name: !a\n":                    "m.yaml:6:7: tags are not allowed",
		"name:\u00a0z\n":                "m.yaml:6:6: U+00A0 is a no-break space",
		"\u200bname: z\n":               "m.yaml:6:1: U+200B is an invisible character",
		"parents:\n\t- a\n":             "m.yaml:7:1: indent with spaces",
		"name: 'z\nparents: []\n":       "m.yaml:6:7: this quote is not closed",
		"parents: [a\nname: z\n":        "m.yaml:6:10: this bracket is not closed",
		"name: a: b\n":                  `m.yaml:6:8: unexpected ":"`,
		"name: caf\xe9\n":               "m.yaml:6:10: not UTF-8",
		"name: \x1b\n":                  "m.yaml:6:7: remove the control character U+001B",
		"<<<<<<< HEAD\nname: z\n":       "m.yaml:6:1: resolve the merge conflict",
		"name: {{ name }}\n":            "m.yaml:6:8: a key must be a string",
		"name: z\nparents: null\n":      "m.yaml:7:10: parents: must be a list",
		"---\n{kind: Zone}\nname: z\n":  "m.yaml:8:",
		"---\nkind: Schedule\ndays:\n":  "days: must be a list",
	} {
		_, err := resource.Parse("m.yaml", []byte(zone+text))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Parse(%q): got error %v, want one that contains %q", text, err, want)
		}
	}
}

func TestByteOrderMarkInValueIsReported(t *testing.T) {
	t.Parallel()
	_, err := resource.Parse("f", []byte("kind: Service\nname: ci\ntokens:\n- issuer: https://a\n"+
		"  claims: {sub: a}\n  keys: |\n    \uFEFF{\"keys\": []}\n"))
	if err == nil || !strings.Contains(err.Error(), "f:7:5: U+FEFF is a byte order mark") {
		t.Errorf("Parse: got error %v, want it to report the byte order mark at f:7:5", err)
	}
}

func TestBasesParsesFileWithBOMAndCRLF(t *testing.T) {
	t.Parallel()
	data := []byte("\uFEFF" + resource.BasePrefix + strings.Repeat("ab", 32) + "\r\nkind: Zone\r\nname: z\r\n")
	docs, err := resource.Parse("m.yaml", data)
	if err != nil {
		t.Fatal(err)
	}
	if bases, err := resource.Bases("m.yaml", data, docs); len(bases["Zone/z"]) != 32 {
		t.Errorf("Bases = %x, error %v; want the 32-byte base of Zone/z", bases, err)
	}
}

// This test must not run in parallel, because it counts the allocations of the whole process.
func TestParseAllocationsGrowLinearlyWithInputSize(t *testing.T) {
	tier.LongWithoutRace(t)

	allocated := func(text string) (uint64, error) {
		var before, after runtime.MemStats
		data := []byte(text)
		runtime.ReadMemStats(&before)
		_, err := resource.Parse("m.yaml", data)
		runtime.ReadMemStats(&after)
		return after.TotalAlloc - before.TotalAlloc, err
	}

	for name, shape := range largeFiles() {
		small, _ := allocated(shape(600))
		if large, _ := allocated(shape(4800)); large > 16*small {
			t.Errorf("%s: Parse allocated %d bytes, and %d for 8 times the input; want at most 16 times as much",
				name, small, large)
		}
	}

	list := strings.Repeat("a,", 500_000) + "a]\n"
	for _, text := range []string{"parents: [" + list, "parents: ['a\n#'," + list} {
		n, err := allocated(text)
		if err == nil || !strings.Contains(err.Error(), "m.yaml:1: the document is too large") || n > 3*uint64(len(text)) {
			t.Errorf("oversized document: got error %.200v after allocating %d bytes, want it refused before it is parsed",
				err, n)
		}
	}
}

func largeFiles() map[string]func(n int) string {
	repeat := func(head, format string) func(int) string {
		return func(n int) string {
			text := bytes.NewBufferString(head)
			for i := range n {
				fmt.Fprintf(text, format, i)
			}
			return text.String()
		}
	}

	return map[string]func(int) string{
		"list":         repeat("kind: Zone\nname: z\nparents:\n", "- z%d\n"),
		"keys":         repeat("kind: Route\nname: z\ntags:\n", "  k%d: v\n"),
		"unknown keys": repeat("kind: Route\n", "k%d: v\n"),
		"comments":     repeat("kind: Zone\nname: z\nparents:\n", "# %d\n\n- z # z\n"),
		"documents":    repeat("", "---\nkind: Zone\nname: z%d\n"),
	}
}

func BenchmarkParseLargeFiles(b *testing.B) {
	for name, shape := range largeFiles() {
		for _, n := range []int{2000, 16000} {
			b.Run(fmt.Sprint(name, "/", n), func(b *testing.B) {
				data := []byte(shape(n))
				b.SetBytes(int64(len(data)))
				b.ReportAllocs()
				for b.Loop() {
					_, _ = resource.Parse("m.yaml", data)
				}
			})
		}
	}
}

// randomValue fills every field of v with random values that are hard to write as YAML.
func randomValue(r *rand.Rand, v reflect.Value) {
	switch {
	case v.Type() == reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.Unix(1+r.Int64N(1<<32), 0).UTC()))
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); f.IsExported() && f.Tag.Get("json") != "-" {
				randomValue(r, v.Field(i))
			}
		}
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		randomValue(r, v.Elem())
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1+r.IntN(2), 2))
		for i := range v.Len() {
			randomValue(r, v.Index(i))
		}
	case v.Kind() == reflect.Map:
		key, value := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		randomValue(r, key)
		randomValue(r, value)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(key, value)
	case v.Kind() == reflect.String:
		v.SetString("")
		for range 1 + r.IntN(4) {
			v.SetString(v.String() + oneOf(r, "a", "null", "~", "true", "1", "0x1F", "1e3", "08:00", "2026-12-25",
				" ", "\t", "\n", "\n", "\r", "---", "...", "#", ":", "-", "?", "*", "&", "!", "|", ">", "'", `"`, `\`,
				"[", "{", ",", "%", "@", "<<", "é", "🔑", "\u0085", "\u2028", "\uFEFF", "\x00", "\x7f",
				`\ud83d\udd11`, strings.Repeat("k", 1100)))
		}
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.Type().Name() == "Duration":
		v.SetInt((1 + r.Int64N(1e9)) * int64(time.Millisecond))
	default:
		v.SetInt(1 + r.Int64N(1000))
	}
}

// The values are not validated, so that every field can be tested with arbitrary content.
func TestEveryFieldRoundTripsThroughYAML(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	for _, kind := range resource.Kinds() {
		for seed := range uint64(100) {
			spec, _ := resource.NewSpec(kind)
			back, _ := resource.NewSpec(kind)
			randomValue(rand.New(rand.NewPCG(seed, 0)), reflect.ValueOf(spec).Elem())

			want, _ := json.Marshal(spec)
			text, err := strictyaml.FromJSON(want)
			if err != nil {
				t.Fatal(err)
			}

			for _, text := range [][]byte{text, want} { // Terraform sends JSON
				docs, err := strictyaml.Parse("f", text, resource.MaxFile)
				if err == nil {
					err = docs[0].Decode(back)
				}
				if got, _ := json.Marshal(back); err != nil || !bytes.Equal(got, want) {
					t.Fatalf("%s, seed %d: the value changed in the round trip (error %v); text:\n%s", kind, seed, err, text)
				}
			}
		}
	}
}

func TestGetOutputRoundTripsThroughApply(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	docs, err := resource.Parse("m.yaml", []byte(`
{kind: Route, name: r, hosts: [a.example.com], upstreams: [{url: "http://a"}], allow: [{anyone: true}]}
--- {kind: IdentityProvider, name: i, oidc: {issuer: "https://a.example.com", client_id: c}}
--- {kind: Policy, name: p, cedar: "@id(\"p\")\nforbid (principal, action, resource);"}
--- {kind: Schedule, name: s, time_zone: UTC, from: "08:00", to: "19:00"}
--- {kind: Service, name: s}
--- {kind: Settings, name: mesh, issuer: "https://a.example.com", sign_in_host: a.example.com}
--- {kind: TemporaryGroup, name: root, requesters: [okta/eng], approvers: [okta/leads], max: 4h}
--- {kind: Zone, name: z}
`+authority("laptops", deviceCA(1))))
	if err != nil || len(docs) != len(resource.Kinds()) {
		t.Fatalf("Parse returned %d documents and error %v, want one document of each kind", len(docs), err)
	}

	r := rand.New(rand.NewPCG(1, 0))
	for _, stored := range docs {
		for range 300 {
			text, _ := strictyaml.FromJSON(stored.JSON)
			back, err := resource.Parse("m.yaml", text)
			if err != nil || back[0].Hash != stored.Hash {
				t.Fatalf("%s changed in the round trip through YAML (error %v); text:\n%s", stored.JSON, err, text)
			}

			// Change one random field, and keep the change if the mesh would store the result.
			spec := reflect.ValueOf(back[0].Spec).Elem()
			switch field := spec.Field(r.IntN(spec.NumField())); {
			case !field.CanSet():
			case r.IntN(3) == 0:
				field.SetZero()
			case r.IntN(2) == 0 && field.Kind() == reflect.Slice:
				field.Set(reflect.MakeSlice(field.Type(), r.IntN(2), 1))
			default:
				randomValue(r, field)
			}

			body, _ := json.Marshal(back[0].Spec)
			if next, err := resource.FromJSON(stored.Ref(), body, "api"); err == nil && next.Check() == nil {
				stored = next
			}
		}
	}
}

func TestSurrogatePairsAreDecodedOnlyInDoubleQuotes(t *testing.T) {
	t.Parallel()
	const pair = `\ud83d\udd11`
	docs, err := strictyaml.Parse("f", []byte(`{a: "`+pair+`", b: '`+pair+`'}`), 100)
	if err != nil || docs[0].Text("a") != "🔑" || docs[0].Text("b") != pair {
		t.Fatalf("Parse = %v, error %v; want the surrogate pair decoded in double quotes and kept in single quotes",
			docs, err)
	}
}
