package policy

// mention is a group or a path that a rule names. A set counts the mentions, so that it can add and remove a
// route's rules without reading all other rules.
type mention struct {
	name         string
	isPath       bool
	restricts    bool // for a group; see rule.restricts
	nonCanonical bool // for a path; see respeller
}

// register adds a rule to a set that is being compiled, unless the set already has it.
func (s *Set) register(r *rule) {
	if s.byID[string(r.id)] == nil {
		s.byID[string(r.id)] = r
		s.countMentions(r, 1)
	}
}

// unregister reverses register.
func (s *Set) unregister(r *rule) {
	delete(s.byID, string(r.id))
	s.countMentions(r, -1)
}

func (s *Set) countMentions(r *rule, change int) {
	count := func(m mention) {
		s.mentions[m] += change
		if s.mentions[m] == 0 {
			delete(s.mentions, m)
		}
	}

	for _, group := range r.groups {
		count(mention{name: group, restricts: r.restricts()})
	}
	for path, nonCanonical := range r.paths {
		count(mention{name: path, isPath: true, nonCanonical: nonCanonical})
	}
}

// collectNames records the groups and paths that the rules name, and which groups can restrict access.
func (c *compiler) collectNames() {
	s, restricting := c.set, map[string]bool{}
	for m := range s.mentions {
		if m.isPath {
			s.paths[m.name] = s.paths[m.name] || m.nonCanonical
			continue
		}

		s.groups[m.name] = true
		if m.restricts {
			restricting[m.name] = true
		}
	}
	for _, group := range c.src.Groups {
		s.groups[group] = true
	}

	s.named, s.index = nameGroups(s.groups), newGroupIndex(s.groups, c.src.AnyCase)
	s.noteRestrictingGroups(restricting)
}
