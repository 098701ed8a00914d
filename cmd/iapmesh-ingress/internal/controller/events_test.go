package controller_test

import (
	"testing"

	networkingv1 "k8s.io/api/networking/v1"
)

func TestEventsEscapeControlCharacters(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("header", "header")
		f.annotate("header", `request_headers: {"X\e[2J": "a\nb"}`)
		f.create("path", "path")
		f.addPath("path", "/a\x1b[2J", networkingv1.PathTypePrefix, "missing")
		f.settle()

		f.wantReport("header", "Invalid", `request_headers.X\u001b[2J: must be one line`)
		f.wantReport("path", "Invalid", `/a\u001b[2J: `)
	})
}
