package resource

import "slices"

// Recompile returns the same result as Compile, but is faster because it reuses the work for unchanged routes
// from c, which may be nil. It does not modify c. If nothing has changed, it returns c.
func (c *Configuration) Recompile(docs []Document, regions []string) (*Configuration, error) {
	digest := digestOf(docs)
	if c != nil && c.Policy != nil && digest == c.Digest && slices.Equal(regions, c.regions) &&
		!slices.ContainsFunc(docs, func(d Document) bool { return !c.has(d) }) {
		return c, nil
	}
	return compileAfter(c, docs, digest, regions)
}

// has reports whether c was compiled from a document with the same content and source.
func (c *Configuration) has(d Document) bool {
	existing, ok := c.docs[d.Ref()]
	return ok && existing.Hash == d.Hash && existing.Source == d.Source &&
		existing.ConventionalEndpoints == d.ConventionalEndpoints
}

// shareRoutes sets c.Policy by compiling only the routes that differ from earlier, which may be nil. A
// route's policies and closings depend on the route, the regions and the resources of other kinds, but not on
// other routes.
//
// It reports false, and leaves c unchanged, if anything but routes has changed or the policies are invalid.
func (c *Configuration) shareRoutes(earlier *Configuration) bool {
	if earlier == nil || earlier.Policy == nil || !slices.Equal(c.known, earlier.known) ||
		len(c.docs)-len(c.Routes) != len(earlier.docs)-len(earlier.Routes) {
		return false
	}
	for ref, d := range c.docs {
		if ref.Kind != "Route" && !earlier.has(d) {
			return false
		}
	}

	changed, removed := diffRoutes(earlier.Routes, c.Routes)
	set, err := earlier.Policy.WithRoutes(policyRoutes(changed), removed, c.reach)
	if err != nil {
		return false
	}

	c.Policy = set
	for _, h := range earlier.closed {
		if name := h.Resource.Name; c.Route(name) == earlier.Route(name) {
			c.closed = append(c.closed, h)
		}
	}
	c.closeHazards(changed)
	slices.SortStableFunc(c.closed, func(a, b Hazard) int { return a.Resource.Compare(b.Resource) })
	return true
}

// diffRoutes compares two lists that are sorted by name. Routes are immutable, so a route is unchanged if
// both lists have the same pointer.
func diffRoutes(before, after []*Route) (changed []*Route, removed []string) {
	for _, r := range after {
		for len(before) > 0 && before[0].Name < r.Name {
			removed, before = append(removed, before[0].Name), before[1:]
		}

		if len(before) == 0 || before[0] != r {
			changed = append(changed, r)
		}
		if len(before) > 0 && before[0].Name == r.Name {
			before = before[1:]
		}
	}

	for _, r := range before {
		removed = append(removed, r.Name)
	}
	return changed, removed
}
