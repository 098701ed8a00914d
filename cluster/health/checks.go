package health

import (
	"fmt"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Area is a category of doctor's checks, such as DNS or certificates.
type Area string

// The areas that doctor checks.
const (
	AreaWarnings     Area = "warnings"
	AreaQuorum       Area = "quorum"
	AreaNodes        Area = "nodes"
	AreaVersions     Area = "versions"
	AreaClocks       Area = "clocks"
	AreaDNS          Area = "dns"
	AreaCertificates Area = "certificates"
	AreaProviders    Area = "identity providers"
	AreaUpstreams    Area = "upstreams"
	AreaAggregators  Area = "aggregators"
	AreaKeys         Area = "keys"
	AreaProfiles     Area = "profiles"
)

// Areas returns all areas in display order.
func Areas() []Area {
	return []Area{AreaWarnings, AreaQuorum, AreaNodes, AreaVersions, AreaClocks, AreaDNS, AreaCertificates,
		AreaProviders, AreaUpstreams, AreaAggregators, AreaKeys, AreaProfiles}
}

// Topic identifies what a check examines. Every check requires a Topic, which ensures that it has a code.
type Topic struct {
	code, label string
	objects     []string
}

// About returns a Topic. The label is for display and may be abbreviated, but the list of objects must be
// complete.
func About(code, label string, objects ...string) Topic { return Topic{code, label, objects} }

// OK returns a passed check. The formatted text states what was verified.
func (a Area) OK(t Topic, format string, args ...any) *iapmeshv1.Check {
	return a.check(iapmeshv1.CheckResult_CHECK_RESULT_OK, t, fmt.Sprintf(format, args...), "")
}

// Finding returns a check that found a problem.
func (a Area) Finding(t Topic, cause, remedy string) *iapmeshv1.Check {
	return a.check(iapmeshv1.CheckResult_CHECK_RESULT_FINDING, t, cause, remedy)
}

// NotChecked returns a check that could not be completed. The remedy explains how to complete it.
func (a Area) NotChecked(t Topic, cause, remedy string) *iapmeshv1.Check {
	return a.check(iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED, t, cause, remedy)
}

func (a Area) check(result iapmeshv1.CheckResult, t Topic, cause, remedy string) *iapmeshv1.Check {
	return &iapmeshv1.Check{Area: string(a), Result: result, Object: Clip(t.label), Cause: Clip(cause),
		Remedy: Clip(remedy), Code: t.code, Objects: t.objects}
}

// DevTrustDomain is the trust domain of the meshes that "iapmesh dev" runs.
const DevTrustDomain = "iapmesh.localhost"

// SignInRemedy is the remedy of a check that only a real sign-in can complete. It must not change, because it
// is all that distinguishes such a check in the responses of released nodes.
const SignInRemedy = "sign in once with a browser"

// NeedsSignIn reports whether only a real sign-in can complete the check.
func NeedsSignIn(c *iapmeshv1.Check) bool {
	return c.Result == iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED && c.Remedy == SignInRemedy
}

const maxText = 600 // bytes

// Clip truncates untrusted text to maxText bytes and replaces invalid UTF-8, so that the text can be sent in
// a message.
func Clip(text string) string {
	if len(text) > maxText {
		text = strings.ToValidUTF8(text[:maxText-len("…")], "?") + "…"
	}
	return strings.ToValidUTF8(text, "?")
}

// profileNotice is how long before a profile expires that doctor starts reporting it as a finding.
const profileNotice = 14 * 24 * time.Hour

// CheckProfile checks when the profile of an administrator expires.
func CheckProfile(name string, expires, now time.Time) *iapmeshv1.Check {
	object := About(diag.CheckProfile, "profile of "+name, diag.Admin.Ref(name))
	at := phrase.Time(expires)
	if expires.Sub(now) < profileNotice {
		return AreaProfiles.Finding(object, "it expires at "+at+", and cannot be renewed after that",
			"run iapmesh renew admin with this profile")
	}
	return AreaProfiles.OK(object, "it is valid until %s", at)
}
