package pgwire

import (
	"fmt"
	"strings"
)

// SQLSTATE error codes.
const (
	ConnectionRejected = "08004"
	ConnectionFailure  = "08006"
	ProtocolViolation  = "08P01"
	NotSupported       = "0A000"
	NotAuthorized      = "28000"
	InvalidPassword    = "28P01"
	TooManyConnections = "53300"
	LimitExceeded      = "54000"
	QueryCanceled      = "57014"
	AdminShutdown      = "57P01"
	CannotConnectNow   = "57P03"
	IdleSessionTimeout = "57P05"
)

// Error returns an ErrorResponse with severity ERROR, which aborts the current statement.
func Error(code, text string) []byte { return report('E', "ERROR", code, text) }

// Fatal returns an ErrorResponse with severity FATAL, which terminates the connection.
func Fatal(code, text string) []byte { return report('E', "FATAL", code, text) }

// Warning returns a NoticeResponse, which may be sent between any two messages.
func Warning(text string) []byte { return report('N', "WARNING", "01000", text) }

func report(kind byte, severity, code, text string) []byte {
	text = strings.ReplaceAll(text, "\x00", "") // a zero byte would terminate the field
	return Append(nil, kind, fmt.Appendf(nil, "S%s\x00V%[1]s\x00C%s\x00M%s\x00\x00", severity, code, text))
}
