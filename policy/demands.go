package policy

import (
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// Demands describes which properties of a user's sign-in a route's policies depend on.
type Demands struct {
	Authentication bool     // the time or methods of the sign-in
	ACR            []string // authentication classes that the policies name, in policy order
	Device         bool
	OnlyDevices    bool // every permit depends on the device
}

// maxClasses limits the length of Demands.ACR, because each class is tried when a request is denied.
const maxClasses = 32

// Demands returns the demands of a route's policies, or the zero value if the route is unknown. The caller
// must not modify the ACR slice.
func (s *Set) Demands(route string) Demands {
	rt := s.routes[route]
	if rt == nil {
		return Demands{}
	}
	rt.demandsOnce.Do(rt.findDemands)
	return rt.demands
}

func (rt *route) findDemands() {
	rules := rt.rules()
	for _, r := range rules {
		rt.demands.add(r)
		if req, ok := requirementOf(r); ok {
			rt.requirements = append(rt.requirements, req)
		}
	}

	rt.demands.OnlyDevices = rt.demands.Device &&
		!slices.ContainsFunc(rules, func(r *rule) bool { return !r.forbid && r.needs&needDevices == 0 })
}

func (d *Demands) add(r *rule) {
	d.Authentication = d.Authentication || r.needs&(needAMR|needAuthAge|needMFAAge) != 0
	d.Device = d.Device || r.needs&needDevices != 0
	if r.needs&needACR == 0 {
		return
	}
	for _, c := range r.tree.Conditions {
		if clauseNeeds(c)&needACR == 0 {
			continue
		}
		for _, class := range literals(c) {
			if identity.ValidACR(class) && !slices.Contains(d.ACR, class) && len(d.ACR) < maxClasses {
				d.ACR = append(d.ACR, class)
			}
		}
	}
}

const invalidACR = "acr %.60q: expected one word or URI, as the identity provider sends it, such as phr"

// signIn compiles the item's acr and devices keys.
func (c *shortForm) signIn() {
	for _, class := range c.item.ACR {
		if class != "" && !identity.ValidACR(class) {
			c.bad(invalidACR, class)
		}
	}
	for _, key := range []struct {
		name   string
		values []string
	}{{"acr", c.item.ACR}, {"devices", c.item.Devices}} {
		if len(key.values) > 0 && c.allowOnly(key.name) {
			c.policy.When(ast.Context().Access("session").Access(types.String(key.name)).
				ContainsAny(stringSet(key.values)))
		}
	}
}

// hasSignIn reports whether the caller is a user. Only users can have an authentication class and a device.
func (r *Request) hasSignIn() bool {
	return !r.Anonymous && r.Principal.Provider() != identity.ServiceProvider
}

// Assume sets the authentication classes and the device of the user in a hypothetical request. device has the
// form AUTHORITY or AUTHORITY/ID. Both acr and device may be empty. Errors are of kind Invalid.
func (s *Set) Assume(r *Request, acr []string, device string) error {
	if len(acr) == 0 && device == "" {
		return nil
	}
	if !r.hasSignIn() {
		return fault.New(fault.Invalid, "only users who have signed in have an acr and a device")
	}

	for _, class := range acr {
		if !identity.ValidACR(class) {
			return fault.New(fault.Invalid, invalidACR, class)
		}
	}
	r.Principal.ACR = acr

	if device == "" {
		return nil
	}
	authority, id, _ := strings.Cut(device, "/")
	if !slices.Contains(s.deviceAuthorities, authority) {
		return fault.New(fault.Invalid, "%v", noSuch("DeviceAuthority", authority, s.deviceAuthorities))
	}
	r.Principal.Device = &identity.Device{Authority: authority, ID: id}
	return nil
}

// checkAuthorities rejects a Cedar policy that compares context.session.devices with an unknown device
// authority.
func (c *compiler) checkAuthorities(label string, r *rule) {
	known := c.set.deviceAuthorities
	for t := range formulaOf(r).terms() {
		if name := t.text(); t.attribute == "context.session.devices" && !t.guard && !slices.Contains(known, name) {
			c.bad(label, "%s: %w", r.id, noSuch("DeviceAuthority", name, known))
		}
	}
}
