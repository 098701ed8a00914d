package connections

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const idLength = 32 // hexadecimal digits

// parseID validates and lowercases a connection ID or ID prefix entered by a user.
func parseID(text string) (string, error) {
	id := strings.ToLower(text)
	if len(id) < audit.ShortID || len(id) > idLength || strings.Trim(id, "0123456789abcdef") != "" {
		return "", fault.New(fault.Invalid, "%.40q is not a connection ID: specify the first %d to %d "+
			"hexadecimal digits", text, audit.ShortID, idLength)
	}
	return id, nil
}

// keepOnly drops all connections except the one whose ID starts with id, keeping each proxy's entry for it.
// It returns an error if the prefix is ambiguous. A proxy cannot make a full ID ambiguous by inventing
// connections.
func (a *responses) keepOnly(id string) error {
	a.connections = slices.DeleteFunc(a.connections, func(c *iapmeshv1.Connection) bool {
		return len(c.Id) != idLength || !strings.HasPrefix(c.Id, id)
	})
	for _, c := range a.connections {
		if first := a.connections[0]; c.Id != first.Id {
			return fault.New(fault.Invalid, "several connection IDs begin with %s: specify one, such as %s or %s",
				id, first.Id, c.Id)
		}
	}
	return nil
}
