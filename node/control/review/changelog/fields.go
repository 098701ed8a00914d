package changelog

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode"
)

// maxExpansion limits the bytes that are compared for one list item, summed over its subjects.
const maxExpansion = 1 << 18

// fields is one version of a resource, flattened for comparison.
type fields map[key]field

// key locates a field. Paths have no list indexes, so inserting a rule does not make the rules after it look
// changed. Instead, a rule's conditions are stored once per subject: "allow.mfa" for the group "staff".
type key struct {
	path    string
	subject subject
}

// subject is who or what a list item applies to, such as one group of a rule or an upstream's URL.
type subject struct{ list, id string }

func namesSubjects(member string) bool {
	return slices.Contains([]string{"anyone", "authenticated", "claims", "domains", "emails", "groups",
		"services", "url", "users"}, member)
}

// isOrdered reports whether the order of a list's items has an effect.
func isOrdered(path string) bool {
	return slices.Contains([]string{"acr", "hosts", "identity_providers", "mfa_acr", "upstreams"}, base(path))
}

func ignoresCase(path string) bool { return base(path) == "emails" || base(path) == "domains" }

func base(path string) string { return path[strings.LastIndex(path, ".")+1:] }

func (k key) member(name string) key { return key{strings.TrimPrefix(k.path+"."+name, "."), k.subject} }

// field counts the values at one key.
type field struct {
	leaves map[string]int // scalars, or the lines of a text such as a Cedar policy
	wholes map[string]int // entire lists, list objects and texts, to compare order and grouping
	isList bool           // the leaves are list items or lines
}

func (f field) isScalar() bool { return !f.isList && len(f.leaves) <= 1 }

// flatten converts the canonical JSON of a resource to fields.
func flatten(spec []byte) fields {
	all := fields{}
	all.add(key{}, spec)
	return all
}

// at returns the field at a key, and creates it if necessary.
func (all fields) at(k key, isList bool) field {
	f, exists := all[k]
	if !exists {
		f = field{leaves: map[string]int{}, wholes: map[string]int{}}
	}
	f.isList = f.isList || isList
	all[k] = f
	return f
}

// add stores a JSON value under k. It returns the normalized form of the value, or of each item if the value
// is a list.
func (all fields) add(k key, raw json.RawMessage) []string {
	var (
		object map[string]json.RawMessage
		list   []json.RawMessage
		text   string
	)
	switch {
	case bytes.HasPrefix(raw, []byte("{")) && json.Unmarshal(raw, &object) == nil:
		// Count the object itself, because even an empty object can enable a feature.
		all.at(k, false).leaves["{}"] = 1
		return []string{all.addMembers(k, object)}
	case bytes.HasPrefix(raw, []byte("[")) && json.Unmarshal(raw, &list) == nil:
		return all.addList(k, list)
	case json.Unmarshal(raw, &text) != nil || text == "":
		text = string(raw)
	case ignoresCase(k.path):
		text = strings.ToLower(text)
	}

	f := all.at(k, strings.Contains(strings.TrimSpace(text), "\n"))
	f.wholes[text]++
	for line := range strings.Lines(text) {
		if line = strings.TrimSpace(line); line != "" {
			f.leaves[line]++
		}
	}
	return []string{text}
}

func (all fields) addMembers(k key, object map[string]json.RawMessage) string {
	members := map[string][]string{}
	for name, member := range object {
		members[name] = all.add(k.member(name), member)
	}
	return fmt.Sprint(members) // fmt sorts map keys, so the result is deterministic
}

func (all fields) addList(k key, list []json.RawMessage) (items []string) {
	for _, item := range list {
		var object map[string]json.RawMessage
		if json.Unmarshal(item, &object) == nil {
			items = append(items, all.addItem(k, object))
		} else {
			items = append(items, fmt.Sprint(all.add(k, item)))
		}
	}
	if !isOrdered(k.path) {
		slices.Sort(items)
	}

	// Do not compare a list of subjects as a whole, because subjects can move between rules without any effect.
	if f := all.at(k, true); !namesSubjects(base(k.path)) {
		f.wholes[fmt.Sprint(items)]++
	}
	return items
}

// addItem stores an object that is a list item. It stores the object's subjects, and then its other members
// once for each subject.
func (all fields) addItem(k key, object map[string]json.RawMessage) string {
	var subjects []subject
	size := 1
	for _, name := range slices.Sorted(maps.Keys(object)) {
		if !namesSubjects(name) {
			size += len(object[name])
			continue
		}

		for _, id := range all.add(k.member(name), object[name]) {
			subjects = append(subjects, subject{k.path, name + id})
		}
		delete(object, name)
	}

	names, conditions := fmt.Sprint(subjects), ""
	if len(subjects) == 0 || len(subjects) > maxExpansion/size {
		subjects = []subject{k.subject}
	}
	for _, s := range subjects {
		conditions = all.addMembers(key{k.path, s}, object)
		all.at(key{k.path, s}, true).wholes[conditions]++
	}
	return names + conditions
}

// has reports whether a list item names the subject. Every version has the zero subject.
func (all fields) has(s subject) bool {
	_, exists := all[key{s.list, s}]
	return exists
}

// value identifies one value of a field: either a leaf, such as a list item or a line of text, or a whole,
// such as an entire list. If leaf and whole are both empty, it represents the value of a scalar field.
type value struct {
	key
	leaf, whole string
	// where is appended to the path in messages if the resource is renamed, as in " in Route/crm2".
	where string
}

func (v value) differs(a, b fields) bool {
	x, y := a[v.key], b[v.key]
	switch {
	case v.leaf != "":
		return x.leaves[v.leaf] != y.leaves[v.leaf]
	case v.whole != "":
		return x.wholes[v.whole] != y.wholes[v.whole]
	}
	return !maps.Equal(x.leaves, y.leaves)
}

// admits returns who gets access if v is changed back from its value in after to its value in before. It
// knows only the subjects of a route's rules, and returns nil for any other value.
func (v value) admits(before, after fields) []string {
	list, member, _ := strings.Cut(v.path, ".")
	was, is := before[v.key].leaves, after[v.key].leaves
	if list == "deny" {
		was, is = is, was
	}
	if list != "allow" && list != "deny" || !namesSubjects(member) {
		return nil
	}

	var who []string
	for leaf := range was {
		switch {
		case is[leaf] > 0, v.leaf != "" && v.leaf != leaf:
		case member == "anyone":
			who = append(who, "anyone")
		case member == "authenticated":
			who = append(who, "every signed-in user")
		case member != "claims":
			who = append(who, leaf)
		}
	}
	return who
}

// restored returns the values that changed from last to current, and that next changes back.
func restored(last, current, next fields) (values []value) {
	added := map[string]subject{} // for each list, a subject that appears only in next
	for k := range next {
		if s := k.subject; !last.has(s) && !current.has(s) && s.id > added[s.list].id {
			added[s.list] = s
		}
	}

	// The reverse order visits "allow.groups" before "allow", so that the most precise path is reported.
	keys, covered := keysOfBoth(last, current), map[string]bool{}
	slices.SortFunc(keys, func(a, b key) int { return cmp.Compare(b.path, a.path) })
	for _, k := range keys {
		s := k.subject
		if successor, ok := added[s.list]; ok && last.has(s) && !next.has(s) {
			// The writer may have changed who a stale rule applies to, so compare with the newly added subject.
			s = successor
		}
		if covered[k.path] || !current.has(k.subject) || !next.has(s) {
			continue
		}

		found := restoredAt(k, last[k], current[k], next[key{k.path, s}])
		values = append(values, found...)
		for i, c := range k.path {
			if c == '.' && len(found) > 0 {
				covered[k.path[:i]] = true
			}
		}
	}
	return values
}

func restoredAt(k key, last, current, next field) (values []value) {
	if last.isScalar() && current.isScalar() && next.isScalar() {
		if maps.Equal(last.leaves, next.leaves) && !maps.Equal(last.leaves, current.leaves) {
			return []value{{key: k}}
		}
	} else {
		for _, leaf := range keysOfBoth(last.leaves, current.leaves) {
			was, is, will := last.leaves[leaf], current.leaves[leaf], next.leaves[leaf]
			dropped := is > max(was, will) && (k.path != "cedar" || !isExtended(leaf, last, current, next))
			if dropped || is < min(was, will) {
				values = append(values, value{key: k, leaf: leaf})
			}
		}
	}
	if len(values) > 0 {
		return values
	}

	// An entire list, object or text counts as reverted only if next brings back the version from last. It is
	// not enough that next drops the current version, because the writer may have copied that version and then
	// edited it.
	for whole, was := range last.wholes {
		if current.wholes[whole] < min(was, next.wholes[whole]) {
			values = append(values, value{key: k, whole: whole})
		}
	}
	return values
}

// isExtended reports whether next has a new line that extends line, meaning that it keeps all the words of
// line and may add more. If another writer created line by shortening a line in last, a new line that also
// extends that longer original does not count.
func isExtended(line string, last, current, next field) bool {
	for candidate, n := range next.leaves {
		if n <= max(last.leaves[candidate], current.leaves[candidate]) || !extends(candidate, line) {
			continue
		}

		for old, was := range last.leaves {
			if current.leaves[old] < was && extends(candidate, old) && !extends(line, old) {
				return false
			}
		}
		return true
	}
	return false
}

// extends reports whether a line of Cedar has all the words and operators of another line, in order.
func extends(long, short string) bool {
	separates := func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune("(){}[],;", r) }
	missing := strings.FieldsFunc(short, separates)
	for word := range strings.FieldsFuncSeq(long, separates) {
		if len(missing) > 0 && word == missing[0] {
			missing = missing[1:]
		}
	}
	return len(missing) == 0
}

func keysOfBoth[K comparable, V field | int](a, b map[K]V) []K {
	keys := slices.Collect(maps.Keys(a))
	for k := range b {
		if _, shared := a[k]; !shared {
			keys = append(keys, k)
		}
	}
	return keys
}
