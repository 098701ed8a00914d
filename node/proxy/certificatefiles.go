package proxy

import (
	"maps"
	"slices"
)

// FileNames is like [Certificates.Names], but lists only the names in certificate files.
func (c *Certificates) FileNames() []string { return slices.Sorted(maps.Keys(c.table.Load().byName)) }
