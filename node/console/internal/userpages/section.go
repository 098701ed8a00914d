// Package userpages is the console section for users and their sessions, devices, connections and temporary
// group memberships.
package userpages

import (
	"embed"

	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

//go:embed templates
var files embed.FS

type handlers struct {
	connections connectionLister // if nil, connections are fetched from the leader
}

// Section returns the section's routes and templates.
func Section(connections connectionLister) web.Section {
	h := &handlers{connections: connections}
	return web.Section{Files: files, Routes: []web.Route{
		{Path: "/sessions", Template: "sessions", Get: showSessions, Post: endSession},
		{Path: "/sessions/block", Template: web.Confirmation, Get: confirmBlockUser, Post: blockUser},
		{Path: "/sessions/unblock", Template: web.Confirmation, Get: confirmUnblockUser},
		{Path: "/users", Template: "users", Get: showUsers},
		{Path: "/devices", Template: "devices", Get: showDevices, Post: unblockDevice},
		{Path: "/devices/block", Template: web.Confirmation, Get: confirmBlockDevice, Post: blockDevice},
		{Path: "/connections", Template: "connections", Get: h.showConnections},
		{Path: "/connections/{connection}/end", Template: web.Confirmation, Get: h.confirmEndConnection,
			Post: endConnection},
		{Path: ui.RequestsPath, Template: "requests", Get: showAccessRequests},
		{Path: ui.RequestsPath + "/{request}", Template: "membership", Get: showAccessRequest},
		{Path: ui.RequestsPath + "/{request}/end", Template: web.Confirmation, Get: confirmEndMembership,
			Post: endMembership},
	}}
}
