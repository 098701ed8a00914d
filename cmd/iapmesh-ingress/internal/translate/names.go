package translate

import (
	"crypto/sha256"
	"encoding/base32"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A route is named ZONE.k8s.INGRESS.ID. INGRESS is only for readability, and may be truncated. The ID
// concatenates hashes of the region, the Ingress, and the host and path. The name therefore identifies who
// manages a route, even after a restore or a manual edit. These names are stored, so the scheme must never
// change.
const (
	infix = ".k8s."

	regionDigits  = 5
	ingressDigits = 12 // long enough that a tenant cannot find a colliding Ingress name
	addressDigits = 6
	idDigits      = regionDigits + ingressDigits + addressDigits

	maxZoneName = names.Max - len(infix) - len("x.") - idDigits
)

// owner is the part of a route name that identifies the route's Ingress.
type owner string

func ownerOfIngress(region, namespace, name string) owner {
	return owner(hash(regionDigits, region) + hash(ingressDigits, namespace, name))
}

// ownerOfRoute returns the owner encoded in a route's name, or "" if the region's controller does not manage
// the route.
func ownerOfRoute(region string, r *resource.Route) owner {
	_, rest, ok := strings.Cut(r.Name, infix) // a mesh owner may have renamed the zone
	id := rest[strings.LastIndexByte(rest, '.')+1:]
	if !ok || len(id) != idDigits || id[:regionDigits] != hash(regionDigits, region) {
		return ""
	}
	return owner(id[:regionDigits+ingressDigits])
}

// routeName returns a route's name, derived from its zone, host and path. The zone's name must be at most
// maxZoneName bytes long.
func (o owner) routeName(ingress string, r *resource.Route) string {
	prefix := r.Zone + infix + ingress
	prefix = strings.TrimRight(prefix[:min(len(prefix), names.Max-idDigits-1)], ".-")
	return prefix + "." + string(o) + hash(addressDigits, r.Hosts[0], r.Path)
}

func hash(digits int, parts ...string) string {
	sum := sha256.Sum256([]byte(strings.Join(parts, "\x00")))
	return strings.ToLower(base32.HexEncoding.EncodeToString(sum[:])[:digits])
}
