package mcp_test

import (
	"bufio"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
)

func message(method, params string) string {
	return `{"jsonrpc":"2.0","id":7,"method":"` + method + `","params":` + params + `}`
}

// accepted maps valid messages to the tool name that Parse must return for them.
func accepted() map[string]string {
	return map[string]string{
		message("tools/call", `{"name":"search","arguments":{"name":"a\"}","Name":[1,{}]}}`): "search",
		message("tools/call", `{"_meta":{"name":"x"},"name":"s\u0065arch"}`):                 "search",
		message("tools\\/call", `{"name":"größe messen"}`):                                   "größe messen",
		message("tools/call", `{"name":"\ud83d\udd0e"}`):                                     "🔎",
		message("resources/read", `{"uri":"file:///a","name":"search"}`):                     "resources/read",
		message("notifications/x", `null`):                                                   "notifications/x",
		message("initialize", `{"name":"search"}`):                                           "",
		message("ping", `{}`):            "",
		message("server/discover", `{}`): "",
		message("tools/list", `{}`):      "",

		message("subscriptions/listen", `{"notifications":{"resourceSubscriptions":[ ]}}`):   "",
		message("subscriptions/listen", `{"notifications":{"resourceSubscriptions":["a"]}}`): "resources/subscribe",

		" {\n\"params\" : { \"name\" : \"drop\" } ,\t\"method\":\"tools/call\",\"jsonrpc\":\"2.0\" }\r\n": "drop",

		`{"jsonrpc":"2.0","method":"resources/read"}`:            "resources/read",
		`{"jsonrpc":"2.0","method":"notifications/initialized"}`: "",
		`{"jsonrpc":"2.0","id":"a","result":{"method":"x"}}`:     "",
		`{"jsonrpc":"2.0","id":null,"error":{"code":1}}`:         "",
	}
}

func refused() []string {
	call := message("tools/call", `{"name":"search"}`)
	before := func(member string) string { return "{" + member + "," + call[1:] }
	out := []string{"", "null", "7", `"a"`, "{}", "[" + call + "]", call + call, "\uFEFF" + call, call[:len(call)-1],
		strings.Replace(call, "2.0", "1.0", 1), strings.Replace(call, "7", "null", 1), strings.Replace(call, "7", "{}", 1),
		strings.Replace(call, "7", strings.Repeat("7", 257), 1), strings.Replace(call, "method", "Method", 1),
		before(`"method":"ping"`), before(`"METHOD":"ping"`), before(`"meth\u006fd":"ping"`), before(`"paramſ":{}`),
		before(`"method\u0000":"ping"`), before(`"result":{}`), before(`"__proto__":{}`),
		`{"jsonrpc":"2.0","id":1,"result":{},"params":{"name":"drop"}}`, `{"jsonrpc":"2.0","id":1,"method":7}`,
		message("subscriptions/listen", `{"notifications":{"resource_subscriptions":["a"]}}`),
	}

	for _, method := range []string{"", "Tools/Call", "tools/LIST", "tools/call ", `tools/call\u0000`, "toolſ/call"} {
		out = append(out, message(method, `{"name":"search"}`))
	}

	many := ""
	for i := range 64 {
		many += fmt.Sprintf(`"k%d":0,`, i)
	}
	for _, params := range []string{`["drop"]`, `null`, `{}`, `{"name":""}`, `{"name":["drop"]}`, `{"name":"drop "}`,
		`{"name":"drop\u0000x"}`, `{"name":"dr\u200bop"}`, `{"name":"drop\ud800"}`, "{\"name\":\"drop\xff\"}",
		`{"name":"a","name":"drop"}`, `{"name":"a","Name":"drop"}`, `{"name":"a","na_me":"drop"}`, `{"NAME":"drop"}`,
		`{"name":"a","argumentſ":{}}`, `{"name":"a","Arguments":{}}`, `{"name":"a","task":1,"TASK":2}`,
		`{"name":"a",/**/"b":1}`, `{"name":"` + strings.Repeat("a", 257) + `"}`, `{` + many + `"name":"a"}`,
	} {
		out = append(out, message("tools/call", params))
	}
	return out
}

func TestParseExtractsToolNameAndRejectsInvalidMessages(t *testing.T) {
	t.Parallel()
	for body, tool := range accepted() {
		if c, err := mcp.Parse([]byte(body)); err != nil || c.Tool != tool {
			t.Errorf("Parse(%s) = tool %q, error %v; want tool %q", body, c.Tool, err, tool)
		}
	}

	for _, body := range refused() {
		if c, err := mcp.Parse([]byte(body)); err == nil {
			t.Errorf("Parse(%s) succeeded with tool %q, want an error", body, c.Tool)
		}
	}
}

// decodedCall is the method and parameters that an MCP server would extract from a message.
type decodedCall struct {
	Method string
	Params struct {
		Name      any
		Arguments any
	}
}

// A decoder simulates how one kind of MCP server decodes a message.
type decoder func(body []byte) (decodedCall, error)

// byStruct decodes into a Go struct, which ignores the case of keys and uses the last of repeated keys.
func byStruct(body []byte) (r decodedCall, _ error) { return r, decode(body, &r) }

func byMap(body []byte) (r decodedCall, _ error) {
	var m map[string]any
	err := decode(body, &m)
	params, _ := m["params"].(map[string]any)
	r.Method, _ = m["method"].(string)
	r.Params.Name, r.Params.Arguments = params["name"], params["arguments"]
	return r, err
}

// decode keeps numbers as text, because not all of them fit in a float64.
func decode(body []byte, into any) error {
	d := json.NewDecoder(strings.NewReader(string(body)))
	d.UseNumber()
	return d.Decode(into)
}

// nodeScript prints one result per input line. It passes names through encodeURIComponent, which rejects an
// unpaired surrogate.
const nodeScript = `
require("readline").createInterface({input: process.stdin}).on("line", line => {
	const [body, args] = line.split(" ").map(s => Buffer.from(s, "base64").toString())
	try {
		const m = JSON.parse(body), call = m.method === "tools/call"
		if (call) encodeURIComponent(m.params.name)
		if (call) require("assert").deepStrictEqual(m.params.arguments, args ? JSON.parse(args) : undefined)
		console.log(JSON.stringify({Method: m.method, Params: {Name: call ? m.params.name : null}}))
	} catch (e) { console.log(JSON.stringify(e.message)) }
})`

// startNode starts Node.js, and returns a function that decodes a message with JSON.parse and compares its
// arguments. It returns nil if Node.js is not installed.
func startNode(t testing.TB) func(body, arguments []byte) (decodedCall, error) {
	if _, err := exec.LookPath("node"); err != nil {
		return nil
	}

	cmd := exec.Command("node", "-e", nodeScript)
	in, _ := cmd.StdinPipe()
	out, _ := cmd.StdoutPipe()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		in.Close()
		_ = cmd.Wait()
	})

	lines := bufio.NewReader(out)
	return func(body, arguments []byte) (r decodedCall, _ error) {
		fmt.Fprintln(in, base64.StdEncoding.EncodeToString(body), base64.StdEncoding.EncodeToString(arguments))
		line, _ := lines.ReadBytes('\n')
		if err := json.Unmarshal(line, &r); err != nil {
			return r, fmt.Errorf("%s: %w", line, err)
		}
		return r, nil
	}
}

// checkDecodersAgree fails the test if any decoder reads an accepted message differently from Parse. It
// reports whether Parse accepted the message.
func checkDecodersAgree(t *testing.T, body []byte, node func(body, arguments []byte) (decodedCall, error)) bool {
	c, refusal := mcp.Parse(body)
	if refusal != nil {
		if answer := c.Answer(refusal.Code, "bad_call", refusal.Text, "id"); !json.Valid(answer) {
			t.Fatalf("the refusal of %q is %q, want valid JSON", body, answer)
		}
		return false
	}

	var arguments any
	if !json.Valid(body) || c.Arguments != nil && decode(c.Arguments, &arguments) != nil {
		t.Fatalf("Parse accepted %q with the arguments %q, want both to be valid JSON", body, c.Arguments)
	}

	decoders := map[string]decoder{"a struct": byStruct, "a map": byMap}
	if node != nil {
		decoders["Node.js"] = func(body []byte) (decodedCall, error) {
			r, err := node(body, c.Arguments)
			r.Params.Arguments = arguments // the script has already compared the arguments
			return r, err
		}
	}

	for name, read := range decoders {
		r, err := read(body)
		if err != nil || r.Method != c.Method || r.Method == "tools/call" &&
			(c.Tool == "" || r.Params.Name != c.Tool || !reflect.DeepEqual(r.Params.Arguments, arguments)) {
			t.Fatalf("%q: Parse reads method %s, tool %q and arguments %s, but %s reads %+v (error %v); want the same",
				body, c.Method, c.Tool, c.Arguments, name, r, err)
		}
	}
	return true
}

func FuzzParse(f *testing.F) {
	for body := range accepted() {
		f.Add([]byte(body))
	}
	for _, body := range refused() {
		f.Add([]byte(body))
	}
	node := startNode(f)
	f.Fuzz(func(t *testing.T, body []byte) { checkDecodersAgree(t, body, node) })
}

// A fuzzer that mutates bytes rarely produces a duplicate key, so this test inserts whole JSON fragments.
func TestDecodersAgreeWithParseOnMutatedCalls(t *testing.T) {
	t.Parallel()
	node, r := startNode(t), rand.New(rand.NewPCG(1, 2))
	pieces := []string{`"name":"drop",`, `"Name":"drop",`, `"n\u0061me":"drop",`, `,"name":"drop"`, `,"NAME":"drop"`,
		`,"Method":"ping"`, `,"method":"ping"`, `,"paramſ":{"name":"drop"}`, `,"params":{"name":"drop"}`,
		`,"argumentſ":1`, `,"Arguments":{}`, `"x":{},`, `\`, `\\`, `\"`, `"`, `\ud800`, `\u0000`, "\xff", " ", "\n", "}", "{"}
	call := []byte(message("tools/call", `{"name":"search","arguments":{"a":["b\\",1e999]},"_meta":{}}`))

	passed := 0
	for range 10000 {
		body := slices.Clone(call)
		for range 1 + r.IntN(2) {
			body = slices.Insert(body, r.IntN(len(body)+1), []byte(pieces[r.IntN(len(pieces))])...)
		}
		if checkDecodersAgree(t, body, node) {
			passed++
		}
	}

	if passed < 200 {
		t.Errorf("%d mutated calls were accepted and compared, want at least 200", passed)
	}
}
