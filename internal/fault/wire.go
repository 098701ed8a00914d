package fault

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"unicode/utf8"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Code maps a kind to its gRPC code.
func (k Kind) Code() codes.Code {
	switch k {
	case Invalid:
		return codes.InvalidArgument
	case Unauthenticated:
		return codes.Unauthenticated
	case Denied:
		return codes.PermissionDenied
	case NotFound:
		return codes.NotFound
	case Conflict:
		return codes.Aborted
	case Exhausted:
		return codes.ResourceExhausted
	case Unavailable:
		return codes.Unavailable
	}
	return codes.Internal
}

// HTTPStatus maps a kind to its HTTP status.
func (k Kind) HTTPStatus() int {
	switch k {
	case Invalid:
		return http.StatusBadRequest
	case Unauthenticated:
		return http.StatusUnauthorized
	case Denied:
		return http.StatusForbidden
	case NotFound:
		return http.StatusNotFound
	case Conflict:
		return http.StatusConflict
	case Exhausted:
		return http.StatusTooManyRequests
	case Unavailable:
		return http.StatusServiceUnavailable
	}
	return http.StatusInternalServerError
}

// FromCode is the inverse of [Kind.Code]. A gRPC code without an exact equivalent maps to the closest kind.
func FromCode(c codes.Code) Kind {
	switch c {
	case codes.InvalidArgument, codes.OutOfRange, codes.FailedPrecondition:
		return Invalid
	case codes.Unauthenticated:
		return Unauthenticated
	case codes.PermissionDenied:
		return Denied
	case codes.NotFound:
		return NotFound
	case codes.Aborted, codes.AlreadyExists:
		return Conflict
	case codes.ResourceExhausted:
		return Exhausted
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return Unavailable
	}
	return Internal
}

// ToStatus converts err to a gRPC status error with its kind, message and [Info]. A status error is returned
// unchanged.
func ToStatus(err error) error {
	if err == nil || isStatus(err) {
		return err
	}
	return Status(KindOf(err).Code(), err).Err()
}

// isStatus reports whether err is a gRPC status error that has not been given a kind.
func isStatus(err error) bool {
	_, hasKind := errors.AsType[*Error](err)
	return !hasKind && errors.As(err, new(interface{ GRPCStatus() *status.Status }))
}

func statusCode(err error) codes.Code {
	if isStatus(err) {
		return status.Code(err)
	}
	return KindOf(err).Code()
}

// gRPC sends details in a trailer that repeats the message, and its C-based clients reject more than 8 KiB
// of trailers. These limits, in bytes, ensure that the details never make an error unreadable.
const (
	maxDetailedMessage = 2048
	maxObjects         = 1024
)

const errorDomain = "iapmesh"

// Status returns a gRPC status with err's message, and attaches err's [Info] as a google.rpc.ErrorInfo.
func Status(code codes.Code, err error) *status.Status {
	s := status.New(code, err.Error())
	if len(s.Message()) > maxDetailedMessage || !utf8.ValidString(s.Message()) {
		return s
	}

	info := InfoOf(err)
	metadata := map[string]string{}
	for n := range info.Objects {
		list, _ := json.Marshal(info.Objects[:n+1]) // strings always marshal
		if len(list) > maxObjects {
			info.Incomplete = true
			break
		}
		metadata["objects"] = string(list)
	}
	if info.Incomplete {
		metadata["incomplete"] = "true"
	}

	detailed, _ := s.WithDetails(&errdetails.ErrorInfo{
		Domain: errorDomain, Reason: strings.ToUpper(info.Code), Metadata: metadata,
	})
	return cmp.Or(detailed, s)
}

// decodeInfo is the inverse of [Status]. It omits a default code, because callers may change the kind.
func decodeInfo(s *status.Status) Info {
	info := Info{Incomplete: len(s.Message()) > maxDetailedMessage}
	if s.Code() == codes.Unimplemented {
		info.Code = "unimplemented"
	}

	for _, detail := range s.Details() {
		sent, ok := detail.(*errdetails.ErrorInfo)
		if !ok || sent.Domain != errorDomain {
			continue
		}
		if code := strings.ToLower(sent.Reason); code != FromCode(s.Code()).DefaultCode() {
			info.Code = code
		}
		list := cmp.Or(sent.Metadata["objects"], "null")
		unreadable := len(list) > maxObjects || json.Unmarshal([]byte(list), &info.Objects) != nil
		info.Incomplete = unreadable || sent.Metadata["incomplete"] == "true"
	}
	return info
}

// FromStatus converts a gRPC status error back to an error with a kind, and with the server's message and
// [Info].
func FromStatus(err error) error {
	if err == nil {
		return nil
	}
	s, ok := status.FromError(err)
	if !ok {
		return err
	}
	return &described{New(FromCode(s.Code()), "%s", s.Message()), decodeInfo(s)}
}

// UnaryServer is a unary server interceptor that converts errors with [ToStatus].
func UnaryServer(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	resp, err := handler(ctx, req)
	return resp, ToStatus(err)
}

// StreamServer is a stream server interceptor that converts errors with [ToStatus].
func StreamServer(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	return ToStatus(handler(srv, ss))
}
