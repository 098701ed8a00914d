package proxy_test

import (
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

const userInput = `{"pay":{"action":"accept","content":{"amount":900}}}`

// messagesWithInput maps each kind of MCP message that carries userInput to the name of the audit event
// that records it.
func messagesWithInput() map[string]string {
	padding := `"arguments":{"q":"` + strings.Repeat("a", 70<<10) + `"},`
	return map[string]string{
		rpc("tools/call", `{"name":"search","inputResponses":`+userInput+`}`):             "input_responses",
		rpc("tools/call", `{"name":"search","input_responses":`+userInput+`}`):            "input_responses",
		rpc("tools/call", `{"name":"search",`+padding+`"inputResponses":`+userInput+`}`):  "input_responses",
		`{"jsonrpc":"2.0","id":7,"result":` + userInput + `}`:                             "input_responses",
		rpc("prompts/get", `{"name":"review","inputResponses":`+userInput+`}`):            "arguments",
		rpc("resources/read", `{"uri":"file:///invoice","inputResponses":`+userInput+`}`): "arguments",
		rpc("tasks/update", `{"taskId":"1","inputResponses":`+userInput+`}`):              "arguments",
	}
}

func TestMCPAuditRecordsUserInputIfContentIsAudited(t *testing.T) {
	t.Parallel()
	routes := strings.NewReplacer("UPSTREAMS", "{url: http://APP}", "mcp: {}", "mcp: {}\naudit: {content: true}")
	mesh := newTestMesh(t, options{routes: routes.Replace(mcpRoutes), app: &mcpServer{}})
	token, _ := mesh.signInAs("okta/sre")

	for message, event := range messagesWithInput() {
		res := mesh.do(mesh.callMCP(token, message))

		recorded, ends := "", 0
		for _, r := range mesh.awaitRecords(audit.KindOutcome, 0) {
			if r.RequestID != res.Header.Get("X-Request-Id") {
				continue
			}
			if r.Content != nil && r.Detail[audit.DetailEvent] == event {
				recorded += string(r.Content.Data)
			}
			if r.Detail[audit.DetailLast] != "" {
				ends++
			}
		}
		if !strings.Contains(recorded, userInput) || ends != 1 {
			t.Errorf("message %.100s: recorded %.100q with %d final events, want the user's input and 1 final event",
				message, recorded, ends)
		}
		if strings.Contains(fmt.Sprint(mesh.decisionsOf(res)), "_sha256") {
			t.Errorf("message %.100s: the decision record has a digest, want none, because a viewer could use it to test guesses of the content",
				message)
		}
	}
}

func TestMCPAuditRecordsOnlyDigestOfInputIfContentIsNotAudited(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", "{url: http://APP}"),
		app: &mcpServer{}})
	token, _ := mesh.signInAs("okta/sre")
	digest := fmt.Sprintf("%x", sha256.Sum256([]byte(userInput)))

	for message, event := range messagesWithInput() {
		records := mesh.decisionsOf(mesh.do(mesh.callMCP(token, message)))
		if len(records) != 1 || records[0].Detail[event+"_sha256"] == "" ||
			event == "input_responses" && records[0].Detail["input_responses_sha256"] != digest {
			t.Errorf("message %.100s: decision records = %+v, want one with the digest of the input", message, records)
		}
	}
	if content := mesh.contents(); content != nil {
		t.Errorf("recorded content = %.100q, want none on a route that does not record content", content)
	}
}
