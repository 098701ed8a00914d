package cachecontrol_test

import (
	"cmp"
	"net/http"
	"net/url"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
)

func TestMakePersonalLetsBrowsersStoreOnlyAssets(t *testing.T) {
	t.Parallel()
	const (
		page, fetch, image = "Sec-Fetch-Dest: document", "Sec-Fetch-Dest: empty", "Sec-Fetch-Dest: image"

		pdf, json = "Content-Type: application/pdf|", "Content-Type: application/json|"
		png, js   = "Content-Type: image/png|", "Content-Type: Text/JavaScript; charset=utf-8|"

		hidden, varies = "private, no-store", "|Vary: Sec-Fetch-Dest"
	)

	for name, tc := range map[string]struct {
		request, path string
		status        int
		in, want      string
	}{
		"page":                 {request: page, want: hidden},
		"page with max-age":    {request: page, in: "public, max-age=60, immutable", want: hidden},
		"page with no-cache":   {request: page, in: "no-cache|Etag: a", want: hidden + "|Etag: a"},
		"page with no-store":   {request: page, in: "no-store", want: "no-store"},
		"no-transform":         {request: page, in: "max-age=5|no-transform", want: hidden + ", no-transform"},
		"page for a CDN":       {request: page, in: "Cdn-Cache-Control: max-age=60", want: hidden},
		"page, not modified":   {request: page, status: 304, want: hidden},
		"frame":                {request: "Sec-Fetch-Dest: iframe", want: hidden},
		"embedded PDF":         {request: "Sec-Fetch-Dest: embed", in: pdf, want: pdf + hidden},
		"unknown destination":  {request: "Sec-Fetch-Dest: new", want: hidden},
		"image as a page":      {request: page, in: png + "max-age=60", want: png + hidden},
		"fetched JSON":         {request: fetch, in: json + "max-age=60", want: json + hidden},
		"JSON, not modified":   {request: fetch, path: "/api/me", status: 304, want: hidden},
		"old browser's page":   {request: "Accept: text/html,*/*", in: png, want: png + hidden},
		"old browser's PDF":    {in: pdf + "max-age=60", want: pdf + hidden},
		"old browser's script": {in: js + "max-age=60", want: js + "private, max-age=60"},

		"image":                {request: image, want: "private" + varies},
		"script":               {request: "Sec-Fetch-Dest: script", in: "public", want: "private" + varies},
		"style":                {request: "Sec-Fetch-Dest: style", want: "private" + varies},
		"font":                 {request: "Sec-Fetch-Dest: font", want: "private" + varies},
		"service worker":       {request: "Sec-Fetch-Dest: serviceworker", want: "private" + varies},
		"fetched script":       {request: fetch, in: js + "max-age=60", want: js + "private, max-age=60" + varies},
		"script, not modified": {request: fetch, path: "/app.js", status: 304},
		"image, not modified":  {request: image, status: 304},
		"image with Vary":      {request: image, in: "Vary: Accept", want: "private|Vary: Accept" + varies},
		"304 with Vary":        {request: image, status: 304, in: "Vary: Accept", want: "Vary: Accept" + varies},
	} {
		r := &http.Request{Header: headers(tc.request), URL: &url.URL{Path: tc.path}}
		h := headers(tc.in)

		for range 2 { // a request for another region passes two proxies
			cachecontrol.MakePersonal(h, cmp.Or(tc.status, http.StatusOK), nil, r)
			if diff := gocmp.Diff(headers(tc.want), h); diff != "" {
				t.Errorf("%s: headers (-want +got):\n%s", name, diff)
			}
		}
	}
}

// The test is not parallel, because the allocation counter covers the whole process.
func TestMakePersonalAllocatesOnlyTheHeadersThatItSets(t *testing.T) {
	for dest, want := range map[string]float64{"document": 1, "empty": 1, "script": 2} {
		r := &http.Request{Header: headers("Sec-Fetch-Dest: " + dest)}
		h := headers("Content-Type: application/json; charset=utf-8")

		got := testing.AllocsPerRun(100, func() {
			delete(h, "Cache-Control")
			delete(h, "Vary")
			cachecontrol.MakePersonal(h, http.StatusOK, nil, r)
		})
		if got > want {
			t.Errorf("%s: %v allocations, want at most %v", dest, got, want)
		}
	}
}
