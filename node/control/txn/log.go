package txn

import (
	"cmp"
	"context"
	"log/slog"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
)

// loggedDetails lists the details of an audit record that are copied to the node's log, with their log keys.
// The other details can be long or contain free text, so only the audit log has them.
var loggedDetails = []struct{ detail, key string }{ // read-only
	{"decision", "decision"}, {"node", "peer"}, {"region", "peer_region"}, {"roles", "roles"}, {"key", "key"},
	{"successor", "successor"}, {"cascade", "cascade"}, {"value", "value"}, {"kid", "kid"}, {"serial", "serial"},
	{"to", "to"}, {"of", "of"},
}

// log writes an action to the node's log.
func (w *Writer) log(ctx context.Context, r *audit.Record) {
	keys := &keyring.Snapshot{}
	if v, err := w.View(); err == nil {
		keys = v.Keyring
	}

	attrs := []slog.Attr{slog.String("kind", string(r.Kind)), slog.String("by", r.Actor.Subject),
		slog.String("action", cmp.Or(r.Detail["action"], string(r.Kind)))}
	if name := objectName(keys, r); name != "" {
		attrs = append(attrs, slog.String("name", name))
	}
	if names := nodeNames(keys, r.Detail["nodes"]); names != "" {
		attrs = append(attrs, slog.String("nodes", names))
	}
	for _, d := range loggedDetails {
		if value := r.Detail[d.detail]; value != "" {
			attrs = append(attrs, slog.String(d.key, value))
		}
	}

	w.Logger.LogAttrs(ctx, slog.LevelInfo, "control plane action", attrs...)
}

// nodeNames names the first nodes in a space-separated list of IDs, such as the nodes of a cascade.
func nodeNames(keys *keyring.Snapshot, ids string) string {
	const maxNames = 10

	names := strings.Fields(ids)
	for i, id := range names {
		if n := keys.Node(id); n != nil {
			names[i] = n.Name
		}
	}
	return phrase.Some(names, maxNames)
}

// objectName returns the name by which an administrator knows the object of an action, or "" if the object
// has no name. Many records identify their object only by its ID.
func objectName(keys *keyring.Snapshot, r *audit.Record) string {
	d := r.Detail
	if name := cmp.Or(d["name"], d["email"], d["user"], d["group"], d["host"]); name != "" {
		return name
	}

	id := cmp.Or(d["node"], d["key"], d["kid"], d["value"], d["from"])
	if k := keys.SigningKeys[id]; k != nil {
		owner := k.Region
		if n := keys.Node(k.Node); n != nil {
			owner = n.Name
		}
		return strings.TrimSuffix(string(k.Kind)+"/"+owner, "/")
	}
	if n := keys.Node(id); n != nil {
		return n.Name
	}
	if k := keys.Keys[id]; k != nil {
		return k.Name
	}
	return ""
}
