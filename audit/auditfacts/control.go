package auditfacts

import (
	"cmp"
	"encoding/json"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
)

// readControlPlane extracts the facts from a control node's record. Most of them are in its Detail map.
func (f *Facts) readControlPlane(r *audit.Record) {
	detail := r.Detail
	f.Action, f.Reason = cmp.Or(detail["action"], f.Action), cmp.Or(f.Reason, detail["reason"])
	if !f.Source.IsValid() {
		f.Source = ParseSource(detail["source"])
	}
	if f.Email == "" {
		f.Subject, f.Email = splitCaller(f.Subject)
	}
	f.CallerKey = joinKey(f.Subject)

	switch detail["decision"] {
	case "admitted":
		f.Decision = audit.Allow
	case "refused":
		f.Decision = audit.Deny
	}

	// The targets of a refused call are chosen by the caller. If searches matched them, a viewer could flood
	// the results for any user or key with refusals.
	if f.Decision == audit.Deny {
		return
	}

	f.Change = isChange(f.Action, f.Subject)
	f.readTargetUser(detail)
	f.readTargetKeys(detail)
	f.readRoutes(detail)

	// Only an administrator's change is expected to have a source address. When the leader or a node acts on
	// its own, there is no caller.
	byAdministrator := f.Change && !isMesh(f.Subject) && detail["continued_by"] == ""
	if byAdministrator && !f.Source.IsValid() {
		f.Lacks |= LacksSource
	}
	if byAdministrator && f.TargetSession != "" && f.Target == "" {
		f.Lacks |= LacksTarget
	}
	if len(f.TargetEmails) == 0 && mayHaveEmail(f.Target) {
		f.Lacks |= LacksTargetEmail
	}
}

// splitCaller parses a name such as "ana@example.com (okta/00u1x2)", the form in which the state stores who
// started an operation. The leader uses this name as the subject when it continues the operation.
func splitCaller(name string) (subject, email string) {
	email, rest, found := strings.Cut(name, " (")
	subject, closed := strings.CutSuffix(rest, ")")
	if !found || !closed || !strings.Contains(email, "@") || strings.Contains(email, "/") {
		return name, ""
	}
	return subject, email
}

// joinKey returns the key ID in the subject of a joining node, and "" for any other subject.
func joinKey(subject string) string {
	if key, ok := strings.CutPrefix(subject, "key/"); ok {
		return key
	}
	return ""
}

// isMesh reports whether a subject is the leader, a node, or a joining node's key.
func isMesh(subject string) bool {
	kind, _, _ := strings.Cut(subject, "/")
	return kind == "leader" || kind == "node" || kind == "key"
}

// mayHaveEmail reports whether a subject is an account at an identity provider.
func mayHaveEmail(subject string) bool {
	kind, _, _ := strings.Cut(subject, "/")
	return kind != "" && kind != "admin" && kind != "service"
}

// isChange reports whether an action changes the mesh. Unknown actions count as changes, so that a new action
// is never hidden.
func isChange(action, by string) bool {
	switch action {
	case audit.ActionSearch, audit.ActionExport, audit.ActionSummarize, audit.ActionReadRecording,
		"resource.read-private-key", "snapshot.save", "store.export-sign-ins", "webhook.test":
		return false // reads
	case "console.sign_in", "admin.login":
		return false
	case "change.in_force", "receipt.complete", "receipt.prune", "webhook.drop", "history.missing":
		return false // reports written by the leader
	case "revoke.session":
		return !isMesh(by) // a proxy reports a user's own sign-out
	}
	return true
}

func (f *Facts) readTargetUser(detail map[string]string) {
	f.Target = detail["user"]

	revoked := strings.TrimPrefix(f.Action, "revoke.")
	switch f.Action {
	case "revocation.lift":
		revoked = detail["kind"]
	case "admin.issue", "admin.renew", "admin.recover", "admin.revoke":
		f.Target = "admin/" + detail["name"]
	case "key.issue":
		if service := detail["service"]; service != "" {
			f.Target = "service/" + service
		}
	}

	switch revoked {
	case "user", "subject":
		f.Target = detail["value"]
	case "session":
		f.TargetSession = detail["value"]
	case "device":
		f.Device = strings.ToLower(detail["value"])
	}

	f.TargetEmails = appendDistinct(nil, detail["email"])
	if text := detail["addresses"]; text != "" {
		var addresses []struct {
			Email string `json:"email"`
		}
		_ = json.Unmarshal([]byte(text), &addresses) // a truncated list yields no addresses
		for _, a := range addresses {
			f.TargetEmails = appendDistinct(f.TargetEmails, a.Email)
		}
	}
}

func (f *Facts) readTargetKeys(detail map[string]string) {
	keys := appendDistinct(nil, detail["key"], detail["successor"], detail["predecessor"], detail["replaced"],
		detail["provisioning_key"])

	switch f.Action {
	case "key.issue":
		f.IssuedName = detail["name"]
	case "node.rebind": // in other actions, from and to are not keys
		keys = appendDistinct(keys, detail["from"], detail["to"], detail["parent"])
	}
	f.TargetKeys = keys
}

// readRoutes reads an apply's list of changes, such as "create Route/wiki, delete Policy/old".
func (f *Facts) readRoutes(detail map[string]string) {
	f.Route = cmp.Or(f.Route, detail["route"])
	if f.Action != "apply" {
		return
	}

	seen := map[string]bool{}
	for change := range strings.SplitSeq(detail["changes"], ", ") {
		if strings.Contains(change, clipMark) {
			f.Lacks |= LacksRoutes
			continue
		}

		_, ref, _ := strings.Cut(change, " ")
		kind, route, _ := strings.Cut(ref, "/")
		if kind == "Route" && route != "" && !seen[route] {
			seen[route] = true
			f.ChangedRoutes = append(f.ChangedRoutes, route)
		}
	}
}

// clipMark marks a string that Record.Clip has truncated.
const clipMark = "…+"
