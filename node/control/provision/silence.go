package provision

import (
	"fmt"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// SilenceWarnings returns a warning for each node that has been silent for a day, with the time left until
// Sweep removes the node.
func (s *Service) SilenceWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	_, leadingSince := s.Leading()
	for _, n := range v.Keyring.Nodes {
		if n.State != keyring.NodeExpired {
			continue
		}
		at := v.Keyring.LeavesAt(n, s.awaySince(v, n, leadingSince))
		count, unit, _ := phrase.LargestUnit(max(at.Sub(s.Now()), 0))
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_SILENT, Subject: n.ID, Since: state.Stamp(n.StateSince),
			Command: "iapmesh describe node " + n.Name,
			Text: fmt.Sprintf("node %s in %s is not reporting and will be considered gone in %s, at %s. After that "+
				"it must join again with a valid key and an empty data_dir. Start it before then, "+
				"or remove it", n.Name, n.Region,
				phrase.Count(count, unit), phrase.Time(at)),
		})
	}
	return out
}
