package health

import (
	"fmt"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxLinks is the maximum number of nodes listed in a dial-out proxy's report.
const MaxLinks = 32

// Connected describes a dial-out proxy's connections, as in "connected to 2 of 3 nodes".
func Connected(r *iapmeshv1.DialOutReport) string {
	return fmt.Sprintf("connected to %d of %s", r.GetConnected(), phrase.Count(r.GetWanted(), "node"))
}
