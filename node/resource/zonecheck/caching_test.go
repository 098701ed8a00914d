package zonecheck_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
)

func TestSharedCachingRequiresPublicZone(t *testing.T) {
	t.Parallel()
	const (
		override = "Cache-Control: 'public, max-age=600'"
		cached   = "response_headers: {" + override + "}"
		wildcard = "hosts: ['*.shop.example.com']"
	)
	with := func(headers string) string { return web("response_headers: {" + headers + "}") }

	for name, tc := range map[string]struct {
		stored, route string
		refused       bool
	}{
		"new route":         {"", web(cached), true},
		"existing route":    {web(), web(cached), true},
		"other spelling":    {"", with("cache-CONTROL: ' max-age=1,PUBLIC'"), true},
		"s-maxage":          {"", with("Cache-Control: s-maxage=1"), true},
		"private field":     {"", with(`Cache-Control: 'public, private="Set-Cookie"'`), true},
		"CDN-Cache-Control": {"", with("Cache-Control: private, CDN-Cache-Control: public"), true},
		"vendor's header":   {"", with("Cloudflare-CDN-Cache-Control: s-maxage=1"), true},
		"Surrogate-Control": {"", with("Surrogate-Control: public"), true},
		"Edge-Control":      {"", with("Edge-Control: public"), true},
		"no-store dropped":  {with("Cache-Control: 'public, no-store'"), with("Cache-Control: public"), true},

		"max-age":             {"", with("Cache-Control: max-age=600"), false},
		"stripped by proxies": {"", with("X-Accel-Expires: '600', CDN-Cache-Control: max-age=600"), false},
		"public zone":         {"", route("blog.web", cached), false},

		"unchanged":        {web(cached), web(cached), false},
		"other fields":     {web(cached), web(cached, "title: Shop", to("http://10.4.0.2", "eu")), false},
		"header removed":   {web(cached), web(), false},
		"shorter lifetime": {web(cached), with("cache-control: 'max-age=60,Public'"), false},
		"stricter":         {web(cached), with("Cache-Control: 'public, max-age=600, must-revalidate'"), false},
		"wider host":       {web(cached), web(cached, wildcard), false}, // proxies ignore the stored header
		"CDN prohibition":  {web(cached), with(override + ", CDN-Cache-Control: no-store"), false},

		"another header": {web(cached), with(override + ", CDN-Cache-Control: public"), true},
		"copy":           {web(cached), route("shop.copy", cached), true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			doc := parse(t, tc.route)[0]
			err := zonecheck.Check(zonecheck.Request{Config: compile(t, mesh+tc.stored),
				Zones: []string{"shop", "blog"}, Set: map[resource.Ref]resource.Document{doc.Ref(): doc}})

			if (err != nil) != tc.refused || tc.refused && fault.CodeOf(err) != diag.ErrorZoneBounds {
				t.Errorf("Check: got error %v, want refused with ErrorZoneBounds = %v", err, tc.refused)
			}
		})
	}
}
