package resource

import (
	"cmp"
	"encoding"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// editableFields lists the fields that editors may set, for Route and its nested types. Only owners may set
// any other field; TestEveryRouteFieldIsEitherEditableOrOwnerOnly gives the reasons. The map is read-only.
var editableFields = map[reflect.Type][]string{
	reflect.TypeFor[Route](): {
		"kind", "title", "description", "for", "contact", "icon", "path", "upstream_path", "allow_paths",
		"exact_paths", "timeout", "body_timeout", "connect_timeout", "idle_timeout", "api", "health", "affinity",
		"rate", "redirect", "answer", "cross_origin", "trusted_origins", "cors", "frame_origins",
		// Editors may set these fields too, but their values are restricted.
		"name", "zone", "hosts", "upstreams", "identity_providers", "allow", "deny", "assertion",
		"response_headers",
	},
	reflect.TypeFor[Upstream]():  {"url", "region", "ca", "weight"},
	reflect.TypeFor[Answer]():    {"status", "text", "content_type"},
	reflect.TypeFor[CORS]():      {"origins"},
	reflect.TypeFor[Assertion](): {"groups", "claim_headers", "bare_groups"},
	reflect.TypeFor[policy.Item](): {
		"groups", "users", "emails", "domains", "services", "authenticated", "anyone", "methods", "paths", "ips",
		"mfa", "hours", "until", "acr", "devices",
	},
}

var (
	plainUpstream = lazy.MustCompile(`^(http|https|h2c|tcp)://`)

	// identityHeader matches the headers that describe a user, among the headers that proxies strip. It
	// excludes other stripped headers, such as X-Original-URL, which could steer a request to another
	// application.
	identityHeader = lazy.MustCompile(`user|mail|group|role|name|sub|login|principal`)

	// Browsers can apply these response headers to other hosts, and an nginx in front obeys X-Accel-Redirect.
	crossHostHeader = lazy.MustCompile(
		`(?i)^(clear-site-data|strict-transport-security|nel|report-to|x-accel-redirect)$`)
)

// Violation is a reason why editors cannot write a field.
type Violation struct{ Field, Text string }

func (v Violation) String() string { return v.Field + ": " + v.Text }

// MaxViolations limits the length of a list of Violations.
const MaxViolations = 50

// Violations lists the reasons why editors cannot write a route.
type Violations []Violation

// Add appends a violation, unless the list is full.
func (v *Violations) Add(field, format string, args ...any) {
	if len(*v) < MaxViolations {
		*v = append(*v, Violation{field, fmt.Sprintf(format, args...)})
	}
}

// OwnerOnly returns the parts of a route that only owners may set, regardless of its zone's bounds.
func (c *Configuration) OwnerOnly(r *Route) (found Violations) {
	if !strings.HasPrefix(r.Name, r.Zone+".") {
		found.Add("name", "must begin with %q for editors of Zone/%s", r.Zone+".", r.Zone)
	}
	checkFields(&found, "", reflect.ValueOf(r))

	for i, u := range r.Upstreams {
		if !plainUpstream.MatchString(u.URL) {
			found.Add(fmt.Sprintf("upstreams[%d].url", i), "editors can use only http://, https://, h2c:// and tcp://")
		}
	}

	// Editors may use only headers that are always stripped, because any other name would be stripped from the
	// requests of every route.
	for _, name := range slices.Sorted(maps.Keys(r.Assertion.ClaimHeaders)) {
		if lower := strings.ToLower(name); !identity.BelievedHeader([]byte(lower)) ||
			!identityHeader.MatchString(lower) {
			found.Add("assertion.claim_headers", "only owners can use %s. Editors can use the identity headers "+
				"that proxies always strip, such as X-Forwarded-User and X-Forwarded-Email", name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(r.ResponseHeaders)) {
		if crossHostHeader.MatchString(name) {
			found.Add("response_headers", "only owners can set %s, because it can affect other hosts", name)
		}
	}

	// Only owners may use a temporary group in a rule, because that changes what the group's approvers are
	// granting. Using one in a deny rule also affects sessions on other routes.
	for _, m := range mentions(r) {
		if m.Kind == spelling.Group && c.IsTemporary(m.Text) {
			found.Add(m.field+".groups", "only owners can use the temporary group %.80q", m.Text)
		}
	}
	return found
}

// checkFields reports each field within v that is set, but not listed in editableFields.
func checkFields(found *Violations, path string, v reflect.Value) {
	switch v = reflect.Indirect(v); {
	case v.Kind() == reflect.Slice && v.Type().Elem().Kind() != reflect.String:
		for i := range v.Len() {
			checkFields(found, fmt.Sprintf("%s[%d]", path, i), v.Index(i))
		}

	case hasFields(v.Type()):
		for i := range v.NumField() {
			if isEmpty(v.Field(i)) {
				continue
			}

			name := fieldName(v.Type().Field(i))
			field := strings.TrimPrefix(path+"."+name, ".")
			if slices.Contains(editableFields[v.Type()], name) {
				checkFields(found, field, v.Field(i))
			} else if name != "" {
				found.Add(field, "only owners can set this field")
			}
		}
	}
}

// hasFields reports whether a type is a struct that is encoded as a JSON object.
func hasFields(t reflect.Type) bool {
	return t.Kind() == reflect.Struct && !t.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

// fieldName returns a field's name in JSON, or "" if the field is not stored.
func fieldName(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	if name == "-" || !f.IsExported() && !f.Anonymous {
		return ""
	}
	return cmp.Or(name, f.Name)
}

func isEmpty(v reflect.Value) bool {
	return v.IsZero() || (v.Kind() == reflect.Slice || v.Kind() == reflect.Map) && v.Len() == 0
}
