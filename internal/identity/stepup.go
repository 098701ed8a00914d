package identity

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// StepUpParameter carries a StepUp in the query of the sign-in pages.
const StepUpParameter = "step_up"

// Limits of the classes of authentication.
const (
	MaxACR     = 200 // bytes of one
	MaxChoices = 8   // values in Identity.ACR, StepUp.ACR and StepUp.Devices
)

// StepUp is what a new sign-in is to bring. It is only a wish, which users can edit: it decides what is asked
// for, and never what is believed. Its text, such as "mfa,acr=phr,device=laptops", needs no quotes in a
// shell.
type StepUp struct {
	Fresh   bool     // the user authenticates again: "fresh"
	MFA     bool     // with several factors: "mfa". Fresh is set, too
	ACR     []string // one of these classes of authentication
	Devices []string // a certificate of one of these authorities
}

// IsZero reports whether nothing is wished for.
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

// MarshalText is String.
func (s StepUp) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText is ParseStepUp.
func (s *StepUp) UnmarshalText(text []byte) (err error) {
	*s, err = ParseStepUp(string(text))
	return err
}

// ParseStepUp reads what String writes. Its error is Invalid.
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

// ValidACR reports whether the mesh can ask for a class of authentication of this name. Such names are short
// words or URIs.
func ValidACR(class string) bool {
	return class != "" && len(class) <= MaxACR && !strings.ContainsFunc(class, func(c rune) bool {
		return !(c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' ||
			strings.ContainsRune(":/._+#@=%-", c))
	})
}

// HasMFA reports whether the provider has said that the user gave several factors.
func (i Identity) HasMFA() bool { return slices.Contains(i.AMR, "mfa") }

var entraIssuer = lazy.MustCompile(
	`^https://login\.(microsoftonline\.(com|us)|partner\.microsoftonline\.cn)/`)

// UsesAuthContexts reports whether an OpenID provider with this preset and issuer is Entra ID, which has
// authentication contexts instead of acr
// (learn.microsoft.com/entra/identity-platform/developer-guide-conditional-access-authentication-context).
func UsesAuthContexts(preset, issuer string) bool {
	return preset == "entra" || entraIssuer.MatchString(issuer)
}
