package directory

import (
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Identities converts entries of kind User. Every dry run of a configuration change converts all users, so
// the groups and devices of the result share a few large allocations.
func Identities(users []*Entry) []identity.Identity {
	const chunk = 4096
	var groups []string
	var devices []identity.Device

	out := make([]identity.Identity, len(users))
	for i, e := range users {
		d, who := e.details, &out[i]
		who.Subject, who.Email, who.UnverifiedEmail, who.Name = e.Subject, e.Email, d.unverifiedEmail, d.name
		who.AMR, who.ACR, who.Claims = d.amr, e.acr, d.claims
		who.GroupsUnknown, who.GroupsAmong, who.GroupsCause = d.groupsUnknown, d.groupsAmong, e.groupsCause.Value()
		if d.authTime != unset {
			who.AuthTime = time.Unix(0, int64(d.authTime)).UTC().Truncate(time.Second)
		}

		if n := len(d.groups); n > 0 {
			if len(groups) < n {
				groups = make([]string, max(n, min(chunk, len(users))))
			}
			who.Groups, groups = groups[:n:n], groups[n:]
			for j, group := range d.groups {
				who.Groups[j] = group.Value()
			}
		}

		if from := e.Device; from != nil {
			if len(devices) == 0 {
				devices = make([]identity.Device, min(chunk, len(users)-i))
			}
			who.Device, devices = &devices[0], devices[1:]
			*who.Device = identity.Device{Authority: from.Authority, ID: from.Id, CA: from.Ca, Serial: from.Serial}
			if from.Until != nil {
				who.Device.Until = from.Until.AsTime()
			}
		}
	}
	return out
}
