package mysql

// The parsers are exported for fuzzing.
var (
	ParseKill = parseKill
	ReadRow   = readRow
)

// SQL is the statement that the gateway would send.
func (k killCommand) SQL() string { return k.sql() }
