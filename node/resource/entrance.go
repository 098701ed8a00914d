package resource

import (
	"net"
	"net/netip"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// EntranceAddress converts an entrance setting from Settings or node.yaml to host:port. The port defaults to
// 443.
func EntranceAddress(text string) (string, error) {
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		host, port, err = net.SplitHostPort(text + ":443")
	}
	number, badPort := strconv.ParseUint(port, 10, 16)
	ip, notIP := netip.ParseAddr(host)
	isName := notIP != nil && validHost(host) == nil && !strings.HasPrefix(host, "*")
	isIP := notIP == nil && !ip.IsUnspecified() && ip.Zone() == ""
	if err != nil || badPort != nil || number == 0 || !isName && !isIP {
		return "", diag.FieldError("entrance",
			" %.80q: expected a host name in lower case, with a port unless it is 443", text)
	}
	return net.JoinHostPort(host, port), nil
}
