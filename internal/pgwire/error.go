package pgwire

import (
	"fmt"
	"strings"
)

// Codes of errors (SQLSTATE).
const (
	ConnectionRejected = "08004"
	ConnectionFailure  = "08006"
	ProtocolViolation  = "08P01"
	NotSupported       = "0A000"
	NotAuthorized      = "28000"
	InvalidPassword    = "28P01"
	TooManyConnections = "53300"
	LimitExceeded      = "54000"
	AdminShutdown      = "57P01"
	CannotConnectNow   = "57P03"
)

// Fatal returns the ErrorResponse that ends a connection. A zero byte would end the text, and is left out.
func Fatal(code, text string) []byte {
	text = strings.ReplaceAll(text, "\x00", "")
	return Append(nil, 'E', fmt.Appendf(nil, "SFATAL\x00VFATAL\x00C%s\x00M%s\x00\x00", code, text))
}
