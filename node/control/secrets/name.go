package secrets

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Name identifies a secret that an administrator sets. Group is the proxies recipient group for a mesh-wide
// secret, or a keyring.RegionGroup for a regional secret.
type Name struct{ Group, Name string }

// NameOf returns the Name of the secret in a request, and validates its region and route selector.
func NameOf(s *iapmeshv1.RegionSecret) (Name, error) {
	group, err := keyring.RegionGroup(s.GetRegion(), s.GetRouteSelector())
	return Name{group, s.GetName()}, err
}

// String formats the name as CLI arguments, such as "orders-reader --region eu-west".
func (n Name) String() string { return n.Name + keyring.RegionFlags(keyring.RegionOfGroup(n.Group)) }

// AddTo adds the secret's name to the detail map of an audit record, and returns the map.
func (n Name) AddTo(detail map[string]string) map[string]string {
	detail["name"] = n.Name
	if n.Group != keyring.GroupProxies {
		detail["group"] = n.Group
	}
	return detail
}

// OfRegions returns the names of all regional secrets, sorted.
func OfRegions(s *keyring.Snapshot) []Name {
	var out []Name
	for _, secret := range s.Secrets {
		name, ok := strings.CutPrefix(secret.Name, keyring.UserSecret(""))
		if ok && secret.RecipientGroup != keyring.GroupProxies {
			out = append(out, Name{secret.RecipientGroup, name})
		}
	}
	slices.SortFunc(out, func(a, b Name) int {
		return cmp.Or(cmp.Compare(a.Group, b.Group), cmp.Compare(a.Name, b.Name))
	})
	return out
}

// KnownTo lists the regional secrets that any of the nodes could decrypt while it was trusted.
func KnownTo(s *keyring.Snapshot, nodes ...*keyring.Node) []*iapmeshv1.RegionSecret {
	var out []*iapmeshv1.RegionSecret
	for _, secret := range OfRegions(s) {
		region, selector := keyring.RegionOfGroup(secret.Group)
		if slices.ContainsFunc(nodes, func(n *keyring.Node) bool {
			return n.HasRole(keyring.RoleControl) ||
				n.HasRole(keyring.RoleProxy) && n.Region == region && n.RouteSelector == selector
		}) {
			out = append(out, &iapmeshv1.RegionSecret{Name: secret.Name, Region: region, RouteSelector: selector})
		}
	}
	return out
}
