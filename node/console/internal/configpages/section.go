// Package configpages is the console section for changing the configuration: forms, previews and history.
package configpages

import (
	"embed"

	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

//go:embed templates
var files embed.FS

type handlers struct {
	uploads chan struct{} // a semaphore for parsing YAML
}

// Section returns the section's routes and templates.
func Section() web.Section {
	h := &handlers{uploads: make(chan struct{}, 1)}
	return web.Section{Files: files, Routes: []web.Route{
		{Path: "/access/change", Template: "change", Get: showChange, Post: h.applyChange},
		h.formRoute("/access/new", applicationForm),
		h.formRoute("/access/route/{route}/grant", withRoute(grantForm)),
		h.formRoute("/access/route/{route}/revoke", withRoute(revokeGroupForm)),
		h.formRoute("/access/route/{route}/require", withRoute(requirementForm)),
		{Path: "/access/route/{route}/setup", Template: "change", Get: withRoute(showRouteSetup)},
		{Path: ui.ResourcesPath, Template: "change", Get: showResources},
		h.formRoute(ui.ResourcesPath+"/{kind}/{name}", resourceEditor),
		h.formRoute(ui.ResourcesPath+"/{kind}/{name}/delete", deletionForm),
		{Path: ui.HistoryPath, Template: "change", Get: showHistory},
		h.formRoute(ui.HistoryPath+"/{revision}", showRevision),
	}, Downloads: map[string]func(*web.Request){
		"GET " + ui.ResourcesPath + "/{kind}/{name}/download": downloadResource,
		"POST /access/change/download":                        h.downloadProposal,
	}}
}
