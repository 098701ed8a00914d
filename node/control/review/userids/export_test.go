package userids

// HasEffect reports whether the effects table has a row that describes what changing the field does to user
// IDs.
func HasEffect(field string) bool {
	_, ok := effects[field]
	return ok
}

// Effects returns the number of rows in the effects table.
func Effects() int { return len(effects) }

// DeniedBy exposes deniedBy to the external tests.
var DeniedBy = deniedBy
