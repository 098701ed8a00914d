// Package kubernetes is what a proxy knows about the API of Kubernetes, for routes with `kubernetes: {}`:
// what a request asks for, how the cluster learns who sends it, how kubectl is refused, and where the output
// of a command is in a WebSocket (docs/kubernetes-access.md).
//
// Invariants. The cluster sees only users and groups that begin with Prefix. A command is refused if its
// record could not hold all of it. Output that cannot be read is not passed on.
//
// The gate decides and records, node/proxy forwards, and the cluster's RBAC says what a user may do.
package kubernetes

import (
	"encoding/json"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// maxCommand bounds the command and the container's name, in bytes of JSON. A longer record would be cut.
const maxCommand = 32 << 10

// Call is what a request asks of the cluster.
type Call struct {
	Method string // by which policies decide
	Stream bool   // it has no end of its own
	SPDY   bool   // it asks for SPDY, at a path where that is permitted
	// Process says that it is an exec or attach, and Terminal that this has one.
	Process, Terminal bool
	// RecordInput is the route's audit.input. Read leaves it to the caller.
	RecordInput bool
	// For the record: the container and the command, if it names them. An argument is in quotes unless it is a
	// plain word.
	Detail map[string]string
}

// Read reads a request whose decoded and cleaned path is path. The error is Invalid.
func Read(r *http.Request, path string) (Call, error) {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil { // the cluster may read more of it than the record would have
		return Call{}, fault.New(fault.Invalid, "query: %w", err)
	}
	c := Call{Method: resource.KubernetesMethod(r.Method, path),
		Stream: r.Method == http.MethodGet && (isSet(query["watch"]) || isSet(query["follow"]))}
	c.SPDY = opensSPDY(r, path)
	// Extensions of the API have consoles at paths of their own.
	if len(r.Header["Upgrade"]) > 0 && !opensWatch(r, path, isSet(query["watch"])) {
		c.Method = resource.KubernetesConnectionMethod(r.Method)
	}
	if to := resource.KubernetesConnection(path); to != "exec" && to != "attach" {
		return c, nil
	}
	c.Process, c.Terminal = true, isSet(query["tty"])
	c.Detail = map[string]string{"command": commandLine(query["command"]), "container": query.Get("container")}
	maps.DeleteFunc(c.Detail, func(_, value string) bool { return value == "" })
	if text, _ := json.Marshal(c.Detail); len(text) > maxCommand { // strings always encode
		return Call{}, fault.New(fault.Invalid, "the command is longer than %d KiB, so the audit log cannot "+
			"hold it: send the script to the command's standard input", maxCommand>>10)
	}
	return c, nil
}

// isSet reads a parameter as Kubernetes does (runtime.Convert_Slice_string_To_bool).
func isSet(values []string) bool {
	return len(values) > 0 && values[0] != "0" && !strings.EqualFold(values[0], "false")
}

// commandLine joins arguments so that no two lists give the same text.
func commandLine(arguments []string) string {
	words := make([]string, len(arguments))
	for i, a := range arguments {
		words[i] = a
		if a == "" || strings.ContainsFunc(a, func(c rune) bool { return c <= ' ' || c > '~' || c == '"' }) {
			words[i] = strconv.Quote(a)
		}
	}
	return strings.Join(words, " ")
}
