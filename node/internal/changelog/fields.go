package changelog

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
	"strings"
)

// fields is one version of a resource by path, such as "allow.groups". Paths have no list indexes, so
// inserting a rule does not make the rules after it look changed.
type fields map[string]field

// field counts the values at one path.
type field struct {
	leaves map[string]int // scalars, or the lines of a text such as a Cedar policy
	wholes map[string]int // entire lists, objects in lists, and texts: they show order and grouping
	isList bool           // the leaves are list items or lines
}

func (f field) isScalar() bool { return !f.isList && len(f.leaves) <= 1 }

// flatten takes the canonical JSON of a resource.
func flatten(spec []byte) fields {
	all := fields{}
	all.add("", spec, false)
	return all
}

func (all fields) add(path string, raw json.RawMessage, isItem bool) {
	f, exists := all[path]
	if !exists {
		f = field{leaves: map[string]int{}, wholes: map[string]int{}}
	}

	var (
		object map[string]json.RawMessage
		list   []json.RawMessage
		text   string
	)
	switch {
	case bytes.HasPrefix(raw, []byte("{")) && json.Unmarshal(raw, &object) == nil:
		if isItem {
			f.wholes[string(raw)]++
		} else {
			f.leaves["{}"] = 1 // even an empty object can enable something
		}
	case bytes.HasPrefix(raw, []byte("[")) && json.Unmarshal(raw, &list) == nil:
		f.isList = true
		f.wholes[string(raw)]++
	case json.Unmarshal(raw, &text) == nil && text != "":
		f.isList = f.isList || strings.Contains(strings.TrimSpace(text), "\n")
		f.wholes[text]++
		for line := range strings.Lines(text) {
			if line = strings.TrimSpace(line); line != "" {
				f.leaves[line]++
			}
		}
	default:
		f.leaves[string(raw)]++
	}
	all[path] = f

	for name, member := range object {
		all.add(strings.TrimPrefix(path+"."+name, "."), member, false)
	}
	for _, item := range list {
		all.add(path, item, true)
	}
}

// value is a leaf or a whole of a field. With neither, it stands for the value of a scalar field.
type value struct {
	path, leaf, whole string
	where             string // follows the path in messages if the resource is renamed: " in Route/crm2"
}

func (v value) differs(a, b fields) bool {
	x, y := a[v.path], b[v.path]
	switch {
	case v.leaf != "":
		return x.leaves[v.leaf] != y.leaves[v.leaf]
	case v.whole != "":
		return x.wholes[v.whole] != y.wholes[v.whole]
	}
	return !maps.Equal(x.leaves, y.leaves)
}

// restored returns the values that changed from last to current, and that next changes back.
func restored(last, current, next fields) (values []value) {
	// The reverse order visits "allow.groups" before "allow", so that the most precise path is reported.
	for _, path := range slices.Backward(keysOfBoth(last, current)) {
		isWithin := func(v value) bool { return strings.HasPrefix(v.path, path+".") }
		if !slices.ContainsFunc(values, isWithin) {
			values = append(values, restoredAt(path, last[path], current[path], next[path])...)
		}
	}
	return values
}

func restoredAt(path string, last, current, next field) (values []value) {
	if last.isScalar() && current.isScalar() && next.isScalar() {
		if maps.Equal(last.leaves, next.leaves) && !maps.Equal(last.leaves, current.leaves) {
			return []value{{path: path}}
		}
	} else {
		for _, leaf := range keysOfBoth(last.leaves, current.leaves) {
			was, is, will := last.leaves[leaf], current.leaves[leaf], next.leaves[leaf]
			if is < min(was, will) || is > max(was, will) {
				values = append(values, value{path: path, leaf: leaf})
			}
		}
	}
	if len(values) > 0 {
		return values
	}

	// A whole counts only if it comes back. If it disappears, the writer may have adopted and then edited it.
	for whole, was := range last.wholes {
		if current.wholes[whole] < min(was, next.wholes[whole]) {
			values = append(values, value{path: path, whole: whole})
		}
	}
	return values
}

func keysOfBoth[V field | int](a, b map[string]V) []string {
	keys := slices.AppendSeq(slices.Collect(maps.Keys(a)), maps.Keys(b))
	slices.Sort(keys)
	return slices.Compact(keys)
}
