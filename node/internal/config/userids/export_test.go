package userids

// HasEffect reports whether the table says what a change of the field does.
func HasEffect(field string) bool {
	_, ok := effects[field]
	return ok
}

// Effects is the size of the table.
func Effects() int { return len(effects) }

// DeniedBy is deniedBy.
var DeniedBy = deniedBy
