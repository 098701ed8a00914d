package resource

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"

	"github.com/rogpeppe/go-internal/diff"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// BasePrefix begins the comment in which a file names the hash of a resource as its writer read it.
const BasePrefix = "# base: "

// Bases returns these hashes by kind/name, as ApplyRequest takes them. docs is what Parse read from data. A
// comment belongs to the document below it. Errors: Invalid.
func Bases(file string, data []byte, docs []Document) (map[string][]byte, error) {
	begins := make([]int, len(docs)) // lines, rising as Parse goes through the file
	for i, d := range docs {
		_, line, _ := strings.Cut(strings.TrimPrefix(d.Source, file), ":")
		begins[i], _ = strconv.Atoi(line)
	}
	data, err := usertext.Decode(data)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s: %w", file, err)
	}
	bases, n := map[string][]byte{}, 0
	for line := range bytes.Lines(data) {
		n++
		text, ok := strings.CutPrefix(strings.TrimRight(string(line), " \t\n"), BasePrefix)
		if !ok {
			continue
		}
		hash, err := hex.DecodeString(text)
		if err != nil || len(hash) != 32 {
			return nil, fault.New(fault.Invalid,
				"%s:%d: base: want 64 hexadecimal digits, as \"iapmesh get -o yaml\" writes them", file, n)
		}
		if i, _ := slices.BinarySearch(begins, n+1); i < len(docs) {
			bases[docs[i].Ref().String()] = hash
		}
	}
	return bases, nil
}

// Diff compares two states of a resource, each JSON or empty. It returns the lines of a unified diff of their
// YAML, without the head: each begins with @, +, - or a space. There are none if both are the same.
func Diff(before, after []byte) ([]string, error) {
	before, err := strictyaml.FromJSON(before)
	if err != nil {
		return nil, err
	}
	if after, err = strictyaml.FromJSON(after); err != nil {
		return nil, err
	}
	const head = 3 // lines
	lines := strings.Split(strings.TrimSuffix(string(diff.Diff("", before, "", after)), "\n"), "\n")
	return lines[min(head, len(lines)):], nil
}
