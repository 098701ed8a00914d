// Package meshpages is the console section for the overview, nodes and keys.
package meshpages

import (
	"embed"

	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

//go:embed templates
var files embed.FS

// Section returns the section's routes and templates.
func Section() web.Section {
	return web.Section{Files: files, Routes: []web.Route{
		{Path: "/{$}", Template: "overview", Get: showOverview},
		{Path: "/nodes", Template: "nodes", Get: showNodes},
		{Path: "/add-node", Template: "addnode", Get: showAddNode},
		{Path: "/nodes/{node}", Template: "node", Get: showNode, Post: releaseNode},
		{Path: "/nodes/{node}/stop", Template: web.Confirmation, Get: confirmStopNode, Post: stopNode},
		{Path: "/keys", Template: "keys", Get: showKeys},
		{Path: "/keys/{key}", Template: "key", Get: showKey, Post: changeKey},
		{Path: "/keys/{key}/revoke", Template: web.Confirmation, Get: confirmRevokeKey, Post: revokeKey},
		{Path: "/session-keys", Template: "sessionkeys", Get: showSessionKeys, Post: rotateSessionKeys},
	}}
}
