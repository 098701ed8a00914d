package auditread

import (
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// SourceText returns the address or network that a record came from, or "" if the record has none.
func SourceText(facts *auditfacts.Facts) string {
	switch {
	case facts.Source.IsSingleIP():
		return facts.Source.Addr().String()
	case facts.Source.IsValid():
		return facts.Source.String()
	}
	return ""
}

// SizeText returns how much a request transferred, such as "12 bytes in, 64 bytes out", or "" if nothing.
func SizeText(r *audit.Record) string {
	var parts []string
	if r.BytesIn > 0 {
		parts = append(parts, phrase.Count(uint64(r.BytesIn), "byte")+" in")
	}
	if r.BytesOut > 0 {
		parts = append(parts, phrase.Count(uint64(r.BytesOut), "byte")+" out")
	}
	return strings.Join(parts, ", ")
}
