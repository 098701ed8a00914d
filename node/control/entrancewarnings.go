package control

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// entranceWarnings warns about the proxies that a change may disconnect by removing the tunnel endpoint
// (entrance). Only a node's local config file shows whether it uses the endpoint, so the warning lists all
// proxies that dial out.
func entranceWarnings(v *state.View, next *resource.Configuration) finding.List {
	open := func(s *resource.Settings) bool { return s != nil && s.Entrance != "" }
	if !open(v.Config.Settings) || open(next.Settings) {
		return nil
	}

	var sites []string
	objects := []string{finding.Object(v.Config.Settings.Ref().String())}
	for _, n := range v.Keyring.TrustedNodes() {
		if n.Addresses.DialOut {
			sites, objects = append(sites, n.Name), append(objects, diag.Node.Ref(n.ID))
		}
	}
	if len(sites) == 0 {
		return nil
	}

	slices.Sort(sites)
	text := "Settings: without entrance, every proxy that uses the tunnel endpoint is disconnected " +
		"from the mesh until you add it again. These proxies dial out: " +
		phrase.Clip(strings.Join(sites, ", "), 200)
	return finding.List{finding.New(diag.FindingEntranceRemoved, text, objects...)}
}
