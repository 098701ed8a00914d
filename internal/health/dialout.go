package health

import (
	"fmt"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxLinks is how many nodes the report of a proxy that dials out names.
const MaxLinks = 32

// Connected says to how many nodes a proxy that dials out has connections.
func Connected(r *iapmeshv1.DialOutReport) string {
	return fmt.Sprintf("connected to %d of %s", r.GetConnected(), phrase.Count(r.GetWanted(), "node"))
}
