package mcp

import (
	"fmt"
)

// Clients use what a server declares as soon as they connect, and many give up after an error. So a list that
// the caller may not read is empty, and other capabilities that they may not use are not declared.

// EmptyList returns the answer to a refused request for a list; nil for all other calls. Revisions before
// 2026-07-28 ignore the last three keys.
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

// declared returns the capabilities of a server without those whose method is refused.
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
