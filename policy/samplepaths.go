package policy

import (
	"iter"
	"path"
	"slices"
	"strings"
)

// paths yields each path that the terms name, and nearby paths at the same level and below.
func (x *search) paths(c clues) iter.Seq[change] {
	endings := []string{"", "/" + c.filler(), "/"}
	if x.loose { // try /admin.json, which matches a rule for /admin on the parent route
		endings = append(endings, "."+unnamed)
	}

	return func(yield func(change) bool) {
		for _, name := range x.pathNames(c) {
			for _, ending := range endings {
				p := name
				if ending != "" {
					p = strings.TrimSuffix(name, "/") + ending
				}

				// A walk (x.complete) needs no routing check here, because it checks itself whether each of its
				// routes receives the request.
				usable := checkPath(p) == "" && (x.complete || x.passes(x.at.Address(x.request.Host, p)))
				if usable && !yield(func(r *Request) { r.Path = p }) {
					return
				}
			}
		}
	}
}

// filler returns a name that appears in no rule, and that does not extend the prefix of any pattern.
func (c clues) filler() string {
	used := strings.ToLower(strings.Join(c.patterns, ""))
	if !strings.Contains(used, unnamed[:1]) {
		return unnamed
	}

	for _, first := range "0123456789abcdefghijklmnopqrstuvwyz_" {
		if !strings.ContainsRune(used, first) {
			return string(first) + unnamed
		}
	}
	return "~" + unnamed
}

func (x *search) pathNames(c clues) []string {
	prefix := strings.TrimSuffix(x.at.Path, "/")
	names := slices.Clone(c.texts)
	if c.patterns != nil {
		c.texts = append(c.texts, x.at.Path)
		names = c.names("", c.filler(), "/"+c.filler(), strings.TrimPrefix(prefix, "/"))
	}
	names = append(names, x.at.Path)

	if x.complete {
		names = append(names, x.at.endpoints.paths...)
		return append(names, x.respellings(c.respelled, names)...)
	}

	for _, name := range names {
		if as := Fold(name); x.second && strings.HasPrefix(name, "/") {
			names = append(names, as)
			if rest, ok := strings.CutPrefix(as, Fold(prefix)); ok && prefix != "" {
				names = append(names, prefix+rest)
			}
		}
	}
	return names
}

// respellings returns alternative spellings of each path in named, made by adding a file extension or
// changing the letter case. It also reuses the spellings of parent paths that occur in the all parameter.
// For example, if named contains /admin/users and all contains /Admin, the result includes /Admin/users.
func (x *search) respellings(named, all []string) (out []string) {
	if len(named) == 0 {
		return nil
	}
	byFolded := map[string][]int{} // positions in all
	for i, p := range all {
		if as := Fold(p); as != "/" {
			byFolded[as] = append(byFolded[as], i)
		}
	}

	for _, name := range named {
		if checkPath(name) != "" || name == "/" {
			continue
		}

		as, spellings := Fold(name), []string{strings.TrimSuffix(name, "/")}
		var above []int
		ancestors(as, func(p string) { above = append(above, byFolded[p]...) })
		slices.Sort(above)
		for _, i := range above {
			if !below(name, all[i]) {
				spellings = append(spellings, strings.TrimSuffix(all[i], "/")+as[len(Fold(all[i])):])
			}
		}

		for _, p := range spellings {
			dir, last := path.Split(p)
			out = append(out, p, dir+strings.ToUpper(last), dir+strings.ToLower(last))
			if x.at.alsoDecides(x.request.Host, p+"."+unnamed) == "" {
				out = append(out, p+"."+unnamed)
			}
		}
	}
	return out
}
