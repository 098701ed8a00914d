package proxy

import (
	"bytes"
	"encoding/binary"
	"io"
	"net/http"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// envoyPath is the gRPC method that Envoy's ext_authz filter calls.
const envoyPath = "/envoy.service.auth.v3.Authorization/Check"

// maxEnvoy limits the size of an Envoy check request, which holds the original request's headers and
// information about the connection.
const maxEnvoy = 2 * maxHead

// envoyAsks reports whether the request is an authorization check from Envoy. A check has Envoy's cluster
// name as its host. A request for one of the mesh's hosts is a user's request that an ingress forwarded.
func (x *exchange) envoyAsks() bool {
	if x.in.ProtoMajor != 2 || !x.isAuthCheckAt(envoyPath) {
		return false
	}
	host, err := hostOf(x.in)
	return err == nil && !x.plan.knows(host)
}

// describeEnvoy is like describe, but reads the original request from an Envoy check request.
func (x *exchange) describeEnvoy() error {
	var prefix [5]byte // gRPC message prefix: compression flag and length
	_, err := io.ReadFull(x.in.Body, prefix[:])
	size := binary.BigEndian.Uint32(prefix[1:])
	if err != nil || prefix[0] != 0 || size > maxEnvoy {
		return fault.New(fault.Invalid, "the question must be one gRPC message, not compressed, of at most %d "+
			"bytes", maxEnvoy)
	}

	message, asked := make([]byte, size), iapmeshv1.EnvoyRequest{}
	if _, err := io.ReadFull(x.in.Body, message); err != nil {
		return fault.New(fault.Invalid, "the question is incomplete: %w", err)
	}
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(message, &asked); err != nil {
		return fault.New(fault.Invalid, "the question is no CheckRequest of envoy.service.auth.v3: %w", err)
	}

	from, about := asked.GetAttributes().GetSource(), asked.GetAttributes().GetRequest().GetHttp()
	h := http.Header{}
	add := func(name string, value []byte) {
		if !strings.HasPrefix(name, ":") { // pseudo-headers have their own fields
			h.Add(name, string(value))
		}
	}
	for name, value := range about.GetHeaders() {
		add(name, value)
	}
	for _, line := range about.GetHeaderMap().GetHeaders() {
		add(line.GetKey(), append(line.GetValue(), line.GetRawValue()...)) // only one of the two is set
	}

	// Envoy may pass on the user's X-Forwarded-For without appending the peer address.
	if peer := from.GetAddress().GetSocketAddress().GetAddress(); peer != "" && peer != lastHop(h) {
		h.Add("X-Forwarded-For", peer)
	}
	return x.decideOn(description{about.GetScheme(), about.GetHost(), about.GetPath(), about.GetMethod(), h})
}

// envoyAnswer is an http.ResponseWriter that buffers a response and sends it as an Envoy check response.
type envoyAnswer struct {
	to     http.ResponseWriter
	header http.Header
	status int
	body   bytes.Buffer
}

func (a *envoyAnswer) Header() http.Header { return a.header }

func (a *envoyAnswer) WriteHeader(status int) { a.status = status }

func (a *envoyAnswer) Write(b []byte) (int, error) { return a.body.Write(b) }

func (a *envoyAnswer) send() {
	var m iapmeshv1.EnvoyResponse
	if a.status == http.StatusOK {
		m.Status, m.OkResponse = &iapmeshv1.EnvoyResponse_Status{}, a.allowed()
	} else {
		m.Status = &iapmeshv1.EnvoyResponse_Status{Code: int32(codes.PermissionDenied)}
		m.DeniedResponse = a.denied()
	}
	message, err := proto.Marshal(&m)
	if err != nil {
		return // our own messages always encode; without a response, Envoy denies the request
	}
	h := a.to.Header()
	h.Set("Content-Type", "application/grpc")
	h.Set("Trailer", "Grpc-Status")
	_, _ = a.to.Write(append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...))
	h.Set("Grpc-Status", "0")
}

func (a *envoyAnswer) allowed() *iapmeshv1.EnvoyResponse_Allowed {
	var out iapmeshv1.EnvoyResponse_Allowed
	for name, values := range a.header {
		switch {
		case name == "Cache-Control":
		case name == "Set-Cookie":
			out.ResponseHeadersToAdd = append(out.ResponseHeadersToAdd, changeHeader(name, values, true))
		case values[0] == "":
			out.HeadersToRemove = append(out.HeadersToRemove, strings.ToLower(name))
		default:
			out.Headers = append(out.Headers, changeHeader(name, values, false))
		}
	}
	return &out
}

func (a *envoyAnswer) denied() *iapmeshv1.EnvoyResponse_Denied {
	status := a.status
	if status == 0 {
		status = http.StatusServiceUnavailable // Envoy has disconnected, or this node is stopping
	}
	out := iapmeshv1.EnvoyResponse_Denied{
		Status: &iapmeshv1.EnvoyResponse_Code{Code: int32(status)}, Body: a.body.Bytes(),
	}
	for name, values := range a.header {
		out.Headers = append(out.Headers, changeHeader(name, values, false))
	}
	return &out
}

// changeHeader returns an instruction for Envoy to set or append a header. It replaces invalid UTF-8, which
// would make Envoy reject the response.
func changeHeader(name string, values []string, add bool) *iapmeshv1.EnvoyResponse_Change {
	value := strings.ToValidUTF8(strings.Join(values, ", "), "!")
	return &iapmeshv1.EnvoyResponse_Change{
		Header: &iapmeshv1.EnvoyHeader{Key: strings.ToLower(name), Value: []byte(value)},
		Append: wrapperspb.Bool(add),
	}
}
