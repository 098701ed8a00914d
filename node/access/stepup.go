package access

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// StepUps returns the step-up authentications that would allow a refused request.
func StepUps(
	config *resource.Configuration, r policy.Request, allowed func(policy.Request) bool,
) []identity.StepUp {
	route := config.Route(r.Route)
	if route == nil {
		return nil
	}
	return config.StepUps(route, r.Principal, r.Now, func(who identity.Identity) bool {
		r.Principal = who
		return allowed(r)
	})
}

// StepUpText describes how the user can gain access by signing in again. It returns "" if options is empty.
func StepUpText(options []identity.StepUp) string {
	if len(options) == 0 {
		return ""
	}

	texts := make([]string, len(options))
	for i, option := range options {
		var parts []string
		switch {
		case option.MFA:
			parts = append(parts, "with MFA")
		case option.Fresh:
			parts = append(parts, "with their credentials")
		}
		if len(option.ACR) > 0 {
			parts = append(parts, "with the acr "+strings.Join(option.ACR, " or "))
		}
		if len(option.Devices) > 0 {
			parts = append(parts, "on a device managed by "+strings.Join(option.Devices, " or "))
		}
		texts[i] = strings.Join(parts, " and ")
	}

	return "Step-up authentication would allow it. They must sign in again " + strings.Join(texts, "; or ") +
		"."
}
