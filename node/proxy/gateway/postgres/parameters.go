package postgres

import (
	"fmt"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
)

// eventFunction is the event for a FunctionCall message. All other events are defined in sqllog.
const eventFunction = "function"

// readValues reads the parameters of a Bind or the arguments of a FunctionCall. If keep is true, it returns
// one line per value, such as $1 = "text", $2 = NULL or $3 = \x002a.
func readValues(f *fields, keep bool) (count int, lines []byte) {
	formats := f.bytes(2 * int(f.number(2)))
	count = int(f.number(2))

	for i := range count {
		size := int(int32(f.number(4)))
		if f.short {
			break
		}
		// A long value is only partly buffered.
		value := f.rest[:min(max(size, 0), len(f.rest), sqllog.MaxParameters)]
		f.bytes(max(size, 0))
		if !keep || len(lines) > sqllog.MaxParameters {
			continue
		}

		switch format := min(2*i+1, len(formats)-1); { // a single format code applies to all values
		case size < 0:
			lines = fmt.Appendf(lines, "$%d = NULL\n", i+1)
		case format > 0 && formats[format] != 0:
			lines = fmt.Appendf(lines, "$%d = \\x%x\n", i+1, value)
		default:
			lines = fmt.Appendf(lines, "$%d = %q\n", i+1, value)
		}
	}
	return count, lines
}
