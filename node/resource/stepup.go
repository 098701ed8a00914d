package resource

import (
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// StepUps returns the step-up sign-ins that would give a denied user access, least demanding first. It omits
// a step-up whose requirements include all requirements of another. The allowed function re-evaluates the
// request for the user as they would be after the step-up. It is not called if the route's policies do not
// depend on how the user signed in.
func (c *Configuration) StepUps(
	route *Route, who identity.Identity, now time.Time, allowed func(identity.Identity) bool,
) []identity.StepUp {
	provider, demands := c.Providers[who.Provider()], c.Policy.Demands(route.Name)
	if provider == nil {
		return nil
	}

	levels, classes, devices := []identity.StepUp{{}}, [][]string{nil}, [][]string{nil}
	if demands.Authentication && provider.CanReauthenticate() {
		levels = append(levels, identity.StepUp{Fresh: true}, identity.StepUp{Fresh: true, MFA: true})
	}
	if len(demands.ACR) > 0 && provider.CanReauthenticate() {
		classes = append(classes, demands.ACR)
	}
	if demands.Device && len(c.DeviceAuthorities) > 0 {
		devices = append(devices, slices.Sorted(maps.Keys(c.DeviceAuthorities)))
	}

	var options []identity.StepUp
	for _, authorities := range devices {
		for _, acr := range classes {
			for _, want := range levels {
				want.ACR, want.Devices = acr, authorities
				if want.IsZero() {
					continue
				}
				options = append(options, narrow(want, func(class, authority string) bool {
					return !hasWay(options, want, class, authority) && allowed(steppedUp(who, want, class, authority, now))
				})...)
			}
		}
	}
	return options
}

// hasWay reports whether one of the step-ups in options would be satisfied by a sign-in with the Fresh and
// MFA settings of want, the given authentication class and the given device authority.
func hasWay(options []identity.StepUp, want identity.StepUp, class, authority string) bool {
	return slices.ContainsFunc(options, func(w identity.StepUp) bool {
		return (!w.Fresh || want.Fresh) && (!w.MFA || want.MFA) &&
			(w.ACR == nil || slices.Contains(w.ACR, class)) &&
			(w.Devices == nil || slices.Contains(w.Devices, authority))
	})
}

// narrow splits want into step-ups that list only the authentication classes and device authorities that
// would give the user access, according to grants. Authorities that need the same classes share a step-up,
// so every combination of class and authority within a step-up gives access.
func narrow(want identity.StepUp, grants func(class, authority string) bool) (options []identity.StepUp) {
	for _, authority := range orNone(want.Devices) {
		classes := slices.DeleteFunc(slices.Clone(orNone(want.ACR)), func(class string) bool {
			return !grants(class, authority)
		})
		if len(classes) == 0 {
			continue
		}

		option := identity.StepUp{Fresh: want.Fresh, MFA: want.MFA}
		if want.ACR != nil {
			option.ACR = classes[:min(len(classes), identity.MaxChoices)]
		}

		i := slices.IndexFunc(options, func(w identity.StepUp) bool {
			return slices.Equal(w.ACR, option.ACR) && len(w.Devices) < identity.MaxChoices
		})
		if i < 0 {
			i, options = len(options), append(options, option)
		}
		if authority != "" {
			options[i].Devices = append(options[i].Devices, authority)
		}
	}
	return options
}

// orNone returns choices, or a single empty choice if the list is empty.
func orNone(choices []string) []string {
	if len(choices) == 0 {
		return []string{""}
	}
	return choices
}

// steppedUp returns the user's identity after a sign-in that provides exactly what want requests. A fresh
// authentication keeps neither the class nor the MFA status of the previous one. The device is kept,
// because it belongs to the browser.
func steppedUp(
	who identity.Identity, want identity.StepUp, class, authority string, now time.Time,
) identity.Identity {
	if want.Fresh {
		who.AuthTime, who.ACR = now, nil
		who.AMR = slices.DeleteFunc(slices.Clone(who.AMR), func(method string) bool { return method == "mfa" })
	}
	if want.MFA {
		who.AMR = append(who.AMR, "mfa")
	}
	if class != "" {
		who.ACR = []string{class}
	}
	if authority != "" {
		who.Device = &identity.Device{Authority: authority}
	}
	return who
}
