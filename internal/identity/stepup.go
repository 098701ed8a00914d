package identity

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// StepUpParameter is the query parameter that passes a StepUp to the sign-in pages.
const StepUpParameter = "step_up"

// Limits on authentication context classes (ACR).
const (
	MaxACR     = 200 // maximum length of a class, in bytes
	MaxChoices = 8   // maximum number of values in Identity.ACR, StepUp.ACR and StepUp.Devices
)

// StepUp describes the authentication that a new sign-in should provide. Users can edit it, so it only
// determines what is requested and is never trusted as proof. Its text form, such as
// "mfa,acr=phr,device=laptops", needs no shell quoting.
type StepUp struct {
	Fresh   bool     // require reauthentication ("fresh")
	MFA     bool     // require multiple factors ("mfa"); implies Fresh
	ACR     []string // require one of these authentication context classes
	Devices []string // require a certificate from one of these device authorities
}

// IsZero reports whether s requests nothing.
func (s StepUp) IsZero() bool { return !s.Fresh && len(s.ACR) == 0 && len(s.Devices) == 0 }

func (s StepUp) String() string {
	var parts []string
	switch {
	case s.MFA:
		parts = append(parts, "mfa")
	case s.Fresh:
		parts = append(parts, "fresh")
	}
	for _, class := range s.ACR {
		parts = append(parts, "acr="+class)
	}
	for _, authority := range s.Devices {
		parts = append(parts, "device="+authority)
	}
	return strings.Join(parts, ",")
}

// MarshalText implements encoding.TextMarshaler, using [StepUp.String].
func (s StepUp) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler, using [ParseStepUp].
func (s *StepUp) UnmarshalText(text []byte) (err error) {
	*s, err = ParseStepUp(string(text))
	return err
}

// ParseStepUp parses the output of [StepUp.String]. It returns an Invalid error for malformed text.
func ParseStepUp(text string) (StepUp, error) {
	var s StepUp
	if text == "" {
		return s, nil
	}

	for part := range strings.SplitSeq(text, ",") {
		switch key, value, _ := strings.Cut(part, "="); {
		case part == "fresh":
			s.Fresh = true
		case part == "mfa":
			s.Fresh, s.MFA = true, true
		case key == "acr" && ValidACR(value) && len(s.ACR) < MaxChoices:
			s.ACR = append(s.ACR, value)
		case key == "device" && ValidACR(value) && len(s.Devices) < MaxChoices:
			s.Devices = append(s.Devices, value)
		default:
			return StepUp{}, fault.New(fault.Invalid, "step-up %.60q: want mfa, fresh, acr=CLASS or "+
				"device=AUTHORITY, with commas between them and at most %d of a kind", part, MaxChoices)
		}
	}
	return s, nil
}

// ValidACR reports whether class is an authentication context class that the mesh can request. Valid classes
// are short words or URIs.
func ValidACR(class string) bool {
	return class != "" && len(class) <= MaxACR && !strings.ContainsFunc(class, func(c rune) bool {
		return !(c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' ||
			strings.ContainsRune(":/._+#@=%-", c))
	})
}

// HasMFA reports whether the provider asserted that the user authenticated with multiple factors.
func (i Identity) HasMFA() bool { return slices.Contains(i.AMR, "mfa") }

var entraIssuer = lazy.MustCompile(
	`^https://login\.(microsoftonline\.(com|us)|partner\.microsoftonline\.cn)/`)

// UsesAuthContexts reports whether an OpenID provider with this preset and issuer is Entra ID, which has
// authentication contexts instead of acr
// (learn.microsoft.com/entra/identity-platform/developer-guide-conditional-access-authentication-context).
func UsesAuthContexts(preset, issuer string) bool {
	return preset == "entra" || entraIssuer.MatchString(issuer)
}
