package audit

import (
	"maps"
	"slices"
	"strconv"
	"unicode/utf8"
)

// Limits that Clip applies: the length in bytes of a path and of any other string, and the number of policies
// and details.
const (
	clipPath   = 2048
	clipString = 192
	clipList   = 16
)

// Clip returns the record with its strings and lists truncated so that it encodes to less than MaxBody. This
// prevents an attacker from evading the audit log with an oversized path. A truncated value ends in "…+N",
// where N is the number of bytes or list elements removed.
func (r Record) Clip() Record {
	for _, s := range []*string{
		(*string)(&r.Kind), &r.RequestID, &r.TraceID, &r.Route, &r.Method, &r.Host, &r.SourceIP, &r.Destination,
		&r.Decision, &r.Reason,
		&r.Manifest, &r.Node, &r.Region, &r.UpstreamReceipt, &r.DecisionID.Node, &r.DecisionID.Run,
		&r.Actor.Subject, &r.Actor.Email, &r.Actor.SessionID, &r.Actor.ProvisioningKey,
		&r.Actor.MintingProvisioningKey,
		&r.Actor.MintingNode, &r.Actor.SigningKID, &r.ContentHash,
	} {
		*s = clip(*s, clipString)
	}

	r.Path = clip(r.Path, clipPath)
	r.Policies, r.Actor.Groups = clipTexts(r.Policies, clipList), clipTexts(r.Actor.Groups, clipList/2)

	for _, s := range []**Span{&r.Gap, &r.Refusals} {
		if *s != nil {
			cut := **s
			cut.Reason, cut.Route = clip(cut.Reason, clipString), clip(cut.Route, clipString)
			*s = &cut
		}
	}

	if r.Detail != nil {
		kept := make(map[string]string, clipList)
		for _, k := range slices.Sorted(maps.Keys(r.Detail)) {
			if len(kept) == clipList {
				break
			}
			kept[clip(k, 32)] = clip(r.Detail[k], 64)
		}
		r.Detail = kept
	}
	return r
}

func clipTexts(all []string, n int) []string {
	if len(all) == 0 {
		return all
	}
	kept := make([]string, 0, n+1)
	for _, text := range all[:min(len(all), n)] {
		kept = append(kept, clip(text, 64))
	}
	if more := len(all) - n; more > 0 {
		kept = append(kept, "…+"+strconv.Itoa(more))
	}
	return kept
}

func clip(s string, n int) string {
	if len(s) <= n {
		return s
	}
	cut := n
	for cut > 0 && !utf8.RuneStart(s[cut]) {
		cut--
	}
	return s[:cut] + "…+" + strconv.Itoa(len(s)-cut)
}
