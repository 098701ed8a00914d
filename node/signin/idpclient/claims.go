package idpclient

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Limits on ID token claims. Values over a limit are rejected, or dropped if they are only for display.
const (
	MaxSubject = 255 // OpenID Connect Core 1.0 §2
	maxEmail   = 254
	maxName    = 256
	maxGroups  = 20_000 // Microsoft Graph returns up to 11,000
	maxGroup   = 256
	maxAMR     = 8

	defaultGroupsClaim = "groups"
	defaultEmailClaim  = "email"

	// noSeparator is the groups_separator value that disables splitting of group names. "iapmesh setup" writes
	// it.
	noSeparator = "\x1f"
)

// Claims is a verified token's payload. It is a map so that claim names stay case-sensitive, because
// encoding/json ignores case when it decodes into a struct.
type Claims map[string]json.RawMessage

// OwnerOf returns the prefix for user and group names: the provider, followed by the tenant if there is one.
func OwnerOf(provider, tenant string) string {
	if tenant == "" {
		return provider
	}
	return provider + "/" + tenant
}

// ParseClaims parses a JSON object of claims.
func ParseClaims(payload []byte) (Claims, error) {
	var c Claims
	if err := json.Unmarshal(payload, &c); err != nil || c == nil {
		return nil, fault.New(fault.Unauthenticated, "claims: must be a JSON object")
	}
	return c, nil
}

// identityOf builds an identity from a verified token's claims. tenant is the user's tenant, or empty if the
// provider is not multi-tenant. noGroups explains why the identity's groups are unknown. Such a user is still
// signed in, but policies that need groups deny them.
func (c Claims) identityOf(provider, tenant string, spec *resource.OIDC) (
	id identity.Identity, noGroups, err error,
) {
	sub := c.Text("sub")
	if sub == "" || len(sub) > MaxSubject {
		return id, nil, fault.New(fault.Unauthenticated, "claims: sub has %d bytes, must have 1 to %d",
			len(sub), MaxSubject)
	}

	owner := OwnerOf(provider, tenant)
	id = identity.Identity{
		Subject: owner + "/" + sub, Email: c.address(cmp.Or(spec.EmailClaim, defaultEmailClaim)), Name: c.name(),
		AuthTime: c.Time("auth_time"), AMR: c.amr(),
	}
	if cmp.Or(spec.EmailClaim, defaultEmailClaim) == defaultEmailClaim && !c.vouchesForEmail(tenant) {
		distrustEmail(&id)
	}
	if id.AuthTime.IsZero() {
		id.AuthTime = c.Time("iat")
	}

	if id.Groups, noGroups = c.groups(owner, spec); noGroups != nil {
		id.GroupsUnknown = true
	}
	if err := id.Validate(); err != nil {
		return identity.Identity{}, nil, fault.Wrap(fault.Unauthenticated, err)
	}
	return id, noGroups, nil
}

// find returns the claim at a dotted path, such as realm_access.roles. A claim name may itself contain dots.
// For a path through a list of objects, find returns a list with that member of each object.
func (c Claims) find(path string) json.RawMessage {
	if raw := c[path]; raw != nil && string(raw) != "null" {
		return raw
	}
	for i, char := range path {
		if char != '.' {
			continue
		}
		if raw := findNested(c[path[:i]], path[i+1:]); raw != nil {
			return raw
		}
	}
	return nil
}

func findNested(raw json.RawMessage, path string) json.RawMessage {
	var inner Claims
	if json.Unmarshal(raw, &inner) == nil {
		return inner.find(path)
	}

	var list []Claims
	if json.Unmarshal(raw, &list) != nil {
		return nil
	}

	found := make([]json.RawMessage, 0, len(list))
	for _, item := range list {
		member := item.find(path)
		if member == nil {
			return nil // omitting a group could let its members bypass a deny rule
		}
		found = append(found, member)
	}

	joined, err := json.Marshal(found)
	if err != nil {
		return nil
	}
	return joined
}

// Text returns a string claim, or "" if the claim is missing or has another type.
func (c Claims) Text(name string) string {
	var s string
	if json.Unmarshal(c[name], &s) != nil {
		return ""
	}
	return s
}

// Time returns a claim that holds a Unix time in seconds, or the zero time if the claim is missing or
// invalid.
func (c Claims) Time(name string) time.Time {
	var n json.Number
	if json.Unmarshal(c[name], &n) != nil {
		return time.Time{}
	}
	seconds, err := strconv.ParseFloat(string(n), 64)
	if err != nil || seconds <= 0 || seconds > 1<<40 {
		return time.Time{}
	}
	return time.Unix(int64(seconds), 0)
}

// isTrue reports whether a claim is true or 1, with or without quotes.
func (c Claims) isTrue(name string) bool {
	raw := strings.ToLower(strings.Trim(string(c[name]), `"`))
	return raw == "true" || raw == "1"
}

func (c Claims) name() string {
	for _, claim := range []string{"name", "preferred_username"} {
		if s := c.Text(claim); s != "" && len(s) <= maxName && !strings.ContainsFunc(s, unprintable) {
			return s
		}
	}
	return ""
}

// groups returns the groups in the groups claim, sorted and deduplicated, or an error that explains why they
// are unknown. A missing claim is an error, because treating it as an empty list could let the user bypass a
// deny rule.
func (c Claims) groups(owner string, spec *resource.OIDC) ([]string, error) {
	claim := cmp.Or(spec.GroupsClaim, defaultGroupsClaim)
	if err := c.checkComplete(claim); err != nil {
		return nil, err
	}
	raw := c.find(claim)
	if raw == nil {
		return nil, identity.WithGroupsCause(identity.GroupsNotSent,
			fault.New(fault.Unauthenticated, "claim %.60q: was not sent", claim))
	}
	names, err := groupNames(raw, spec.GroupsSeparator)
	if err == nil {
		names, err = qualify(owner, names)
	}
	if err != nil {
		return nil, fmt.Errorf("claim %.60q: %w", claim, err)
	}
	return names, nil
}

// unsplit returns the groups claim as one group name if the claim is a string that Claims.groups would split
// at commas, such as "Sales, EMEA". Otherwise it returns "".
func (c Claims) unsplit(owner string, spec *resource.OIDC) string {
	var text string
	if json.Unmarshal(c.find(cmp.Or(spec.GroupsClaim, defaultGroupsClaim)), &text) != nil ||
		spec.GroupsSeparator != "" || !strings.Contains(text, ",") || strings.Contains(text, "=") ||
		strings.ContainsFunc(text, unprintable) {
		return ""
	}
	return owner + "/" + text
}

// checkComplete returns an error if the provider indicates that the groups must be fetched from elsewhere.
// Entra ID omits the groups from the token if the user is in more than 200 (OpenID Connect Core 1.0 §5.6.2,
// distributed claims).
func (c Claims) checkComplete(claim string) error {
	distributed, err := c.distributes(claim)
	if distributed || err == nil && c.isTrue("hasgroups") {
		return tooManyGroups(
			fault.New(fault.Unauthenticated, "claim %.60q: the user is in too many groups for a token", claim))
	}
	return err
}

// distributes reports whether a claim is a distributed claim, whose value is at another source.
func (c Claims) distributes(claim string) (bool, error) {
	var sources map[string]json.RawMessage
	if raw, ok := c["_claim_names"]; ok && json.Unmarshal(raw, &sources) != nil {
		return false, fault.New(fault.Unauthenticated, "claim _claim_names: must be an object")
	}
	for name := range sources {
		if name == claim || strings.HasPrefix(claim, name+".") {
			return true, nil
		}
	}
	return false, nil
}

// groupNames parses the formats in which providers send groups: a list of strings, numbers or objects; a
// single such value; a list encoded in a string; or an object keyed by group, like ZITADEL's roles. If
// separator is set, each name is also split at it.
func groupNames(raw json.RawMessage, separator string) ([]string, error) {
	var list []json.RawMessage
	var byName Claims
	var text string
	switch {
	case json.Unmarshal(raw, &list) == nil:
	case json.Unmarshal(raw, &text) == nil && strings.HasPrefix(text, "[") && json.Valid([]byte(text)):
		return groupNames(json.RawMessage(text), separator)
	case json.Unmarshal(raw, &text) == nil && separator != "":
		list = []json.RawMessage{raw}
	// A string with "=" is an LDAP name such as cn=eng,ou=groups, and must not be split.
	case json.Unmarshal(raw, &text) == nil && !strings.Contains(text, "="):
		return splitGroups(strings.Trim(text, "[]"), ","), nil
	case json.Unmarshal(raw, &byName) == nil:
		for name, about := range byName {
			if about[0] != '{' {
				return nil, fault.New(fault.Unauthenticated, "an object whose key %.60q does not stand for a group: "+
					"name the right one in groups_claim", name)
			}
		}
		return slices.Collect(maps.Keys(byName)), nil
	default:
		list = []json.RawMessage{raw}
	}

	if len(list) > maxGroups {
		return nil, tooManyGroups(fault.New(fault.Unauthenticated, "%d groups, at most %d", len(list), maxGroups))
	}
	names := make([]string, 0, len(list))
	for _, item := range list {
		name, err := groupName(item)
		if err != nil {
			return nil, err
		}
		if separator == "" {
			names = append(names, name)
		} else {
			names = append(names, splitGroups(name, separator)...)
		}
	}
	return names, nil
}

// splitGroups splits a string that holds a list of group names.
func splitGroups(list, separator string) []string {
	if separator == noSeparator {
		return []string{list}
	}
	if strings.HasPrefix(list, "[") && strings.HasSuffix(list, "]") { // Amazon Cognito writes [eng, ops]
		list = list[1 : len(list)-1]
	}
	names := strings.Split(list, separator)
	for i := range names {
		names[i] = strings.TrimSpace(names[i])
	}
	return names
}

// groupName returns the name of one entry in a list of groups. The entry is a string, an integer, or an
// object with a name or an ID.
func groupName(raw json.RawMessage) (string, error) {
	var name string
	if json.Unmarshal(raw, &name) == nil { // null yields "", which means no group
		return name, nil
	}

	var about Claims
	if json.Unmarshal(raw, &about) == nil {
		for _, key := range []string{"name", "value", "id"} {
			member := about[key]
			// Skip missing members, objects and null.
			if len(member) == 0 || strings.ContainsAny(string(member[:1]), "{n") {
				continue
			}
			if name, err := groupName(member); name != "" || err != nil {
				return name, err
			}
			break // an empty name is an error, not the absence of a group
		}
		return "", fault.New(fault.Unauthenticated,
			"a group is an object without a name: say which member counts, as in groups_claim: groups.title")
	}

	if n, err := strconv.ParseInt(string(raw), 10, 64); err == nil {
		return strconv.FormatInt(n, 10), nil
	}
	return "", fault.New(fault.Unauthenticated, "group %.60q: want a text, a number or an object", raw)
}

// qualify prefixes group names with their owner, which is the provider and any tenant. The result is sorted,
// deduplicated and never nil.
func qualify(owner string, names []string) ([]string, error) {
	out := make([]string, 0, len(names))
	for _, n := range names {
		if len(n) > maxGroup || strings.ContainsFunc(n, unprintable) || strings.Contains(n, "\uFFFD") {
			return nil, fault.New(fault.Unauthenticated, "group %.60q: must be plain text of at most %d bytes",
				n, maxGroup)
		}
		if n != "" {
			out = append(out, owner+"/"+n)
		}
	}
	slices.Sort(out)
	return slices.Compact(out), nil
}

// amr returns the methods with which the user authenticated (RFC 8176).
func (c Claims) amr() []string {
	var all []json.RawMessage
	if json.Unmarshal(c["amr"], &all) != nil {
		all = []json.RawMessage{c["amr"]}
	}
	var out []string
	for _, raw := range all {
		var m string
		if json.Unmarshal(raw, &m) != nil || m == "" || len(m) > 32 || strings.ContainsFunc(m, unprintable) {
			continue
		}
		if len(out) < maxAMR {
			out = append(out, m)
		} else if m == "mfa" { // always keep "mfa", because rules depend on it
			out[maxAMR-1] = m
		}
	}
	return out
}

func unprintable(c rune) bool {
	return c < ' ' || c >= 0x7f && c < 0xa0 || c == '\u2028' || c == '\u2029' || c == '\ufeff'
}

// Plain makes untrusted text safe to display. It keeps only ASCII letters, digits, '_', '-' and '.', and
// truncates the result to n bytes.
func Plain(s string, n int) string {
	s = strings.Map(func(c rune) rune {
		if c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '_' || c == '-' ||
			c == '.' {
			return c
		}
		return -1
	}, s)
	return s[:min(len(s), n)]
}
