// Package auditpages is the console section for the audit log, its verification, and session recordings.
package auditpages

import (
	"embed"

	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

//go:embed templates
var files embed.FS

type handlers struct {
	renderers, exports chan struct{} // semaphores for rendering recordings and for CSV exports
}

// Section returns the section's routes and templates.
func Section() web.Section {
	h := &handlers{renderers: make(chan struct{}, maxRenderers), exports: make(chan struct{}, 1)}
	return web.Section{Files: files, Routes: []web.Route{
		{Path: "/audit", Template: "audit", Get: showLog},
		{Path: "/audit/record", Template: "record", Get: showRecord},
		{Path: "/audit/proof", Template: "proof", Get: showProof, Post: beginProof},
		{Path: "/requests/{request}", Template: "request", Get: showRequest},
		{Path: "/requests/{request}/recording", Template: "recording", Get: h.showRecording},
		{Path: "/recordings", Template: "recordings", Get: showRecordings},
	}, Downloads: map[string]func(*web.Request){
		"GET /requests/{request}/recording.cast": downloadRecording,
		"GET " + pathExport:                      h.exportAuditLog,
	}}
}
