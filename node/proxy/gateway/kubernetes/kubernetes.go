// Package kubernetes implements the Kubernetes API support for routes with `kubernetes: {}`. It classifies
// requests, impersonates users, formats refusals for kubectl, and extracts command output from WebSockets
// (docs/kubernetes-access.md).
//
// Invariants. The cluster sees only users and groups that begin with Prefix. A command is refused if it does
// not fit in its audit record. Output that cannot be parsed is not forwarded.
//
// The gate authorizes and records requests, node/proxy forwards them, and the cluster's RBAC determines what
// a user may do.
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

// maxCommand limits the command and container name, in bytes of JSON. A longer record would be truncated.
const maxCommand = 32 << 10

// Call describes a request to the Kubernetes API.
type Call struct {
	Method string // the method that policies see
	Stream bool   // the request is open-ended
	SPDY   bool   // the request upgrades to SPDY, at a path where that is permitted
	// Process is set for an exec or attach, and Terminal is set if it has a TTY.
	Process, Terminal bool
	// RecordInput is the route's audit.input setting. Read does not set it; the caller does.
	RecordInput bool
	// Detail holds the container and command for the audit record, if the request specifies them. Arguments are
	// quoted unless they are plain words.
	Detail map[string]string
}

// Read classifies a request, given its decoded and cleaned path. All errors are of kind Invalid.
func Read(r *http.Request, path string) (Call, error) {
	query, err := url.ParseQuery(r.URL.RawQuery)
	// Reject a malformed query, because the cluster might act on parts of it that would be missing from the
	// audit record.
	if err != nil {
		return Call{}, fault.New(fault.Invalid, "query: %w", err)
	}

	c := Call{Method: resource.KubernetesMethod(r.Method, path),
		Stream: r.Method == http.MethodGet && (isSet(query["watch"]) || isSet(query["follow"]))}
	c.SPDY = opensSPDY(r, path)
	// Treat any upgrade other than a watch as a connection, because API extensions can serve interactive
	// consoles at paths of their own.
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

// isSet parses a boolean parameter as Kubernetes does (runtime.Convert_Slice_string_To_bool).
func isSet(values []string) bool {
	return len(values) > 0 && values[0] != "0" && !strings.EqualFold(values[0], "false")
}

// commandLine joins arguments unambiguously, quoting them where necessary.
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
