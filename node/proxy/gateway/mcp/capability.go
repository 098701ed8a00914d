package mcp

import (
	"fmt"
)

// Clients use a server's declared capabilities as soon as they connect, and many give up after an error. So a
// list that the caller may not read is returned as empty, and other capabilities that the caller may not use
// are removed.

// EmptyList returns the response to a denied list request, or nil for any other call. Revisions before
// 2026-07-28 ignore the result's last three keys.
func (c *Call) EmptyList() []byte {
	key := map[string]string{"resources/list": "resources", "resources/templates/list": "resourceTemplates",
		"prompts/list": "prompts", "tasks/list": "tasks"}[c.Method]
	if key == "" || c.ID == nil {
		return nil
	}
	return fmt.Appendf(nil,
		`{"jsonrpc":"2.0","id":%s,"result":{%q:[],"resultType":"complete","ttlMs":0,"cacheScope":"private"}}`,
		c.ID, key)
}

// declared returns a server's capabilities without those whose methods are denied.
func declared(capabilities []byte, allows func(string) bool) []byte {
	if capabilities[0] != '{' {
		return capabilities
	}
	return replace(capabilities, func(key, value []byte) []byte {
		switch {
		case is(key, "logging") && !allows("logging/setLevel"),
			is(key, "completions") && !allows("completion/complete"):
			return nil
		case is(key, "resources") && has(value, "subscribe") && !allows("resources/subscribe"):
			return replace(value, func(key, value []byte) []byte {
				if is(key, "subscribe") {
					return []byte("false")
				}
				return value
			})
		}
		return value
	})
}
