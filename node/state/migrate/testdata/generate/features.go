package main

import (
	"context"
	"net/http"
	"path/filepath"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
)

// hasFeatures is true from format 3 on.
func (m *mesh) hasFeatures() bool { return m.format != "1" && m.format != "2" }

// useFeatures stores what formats 1 and 2 could not, beside the resources: a private key, a membership of ana
// in a temporary group, and a pack of audit records.
func (m *mesh) useFeatures(root *ca.Authority) {
	m.cli("key issue --name plant --private --region plant --routes plant-* --key-out plant.key")

	ana := browser(root, "ana")
	page := submit(ana, "https://"+signIn+":"+proxy+"/.iapmesh/access/on-call",
		map[string]string{"reason": "an incident", "duration": "4h"})
	submit(browser(root, "lena"), page, map[string]string{"answer": "approve"})

	until("a pack", func() bool {
		for range 50 {
			status(ana, "/packed")
		}
		return len(must(filepath.Glob(filepath.Join(m.dir, "c1/audit/archive/day=*/*/*.parquet")))) > 0
	})
}

// submit posts the form of a page, and returns the address of the next page.
func submit(b *dev.Browser, address string, fields map[string]string) string {
	page := must(b.Get(context.Background(), address))
	defer page.Body.Close()
	next := must(b.Submit(context.Background(), page, dev.Form{Method: http.MethodPost}, fields))
	defer next.Body.Close()
	if next.StatusCode != http.StatusOK {
		panic(address + " answers " + next.Status)
	}
	return next.Request.URL.String()
}
