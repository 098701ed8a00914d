package nodetest

import (
	"fmt"
	"net"
	"strings"
	"testing"
)

// StartWithDevices is like Start, but sets listen.device on each node.
func StartWithDevices(t testing.TB, regions ...string) *Mesh {
	t.Helper()
	return start(t, "127.0.0.1", regions, func(r *Region) { r.config.Listen.Device = r.mesh.ports.next() })
}

// DeviceURL returns the URL at which this node checks devices.
func (r *Region) DeviceURL() string {
	_, port, err := net.SplitHostPort(r.config.Listen.Device)
	r.mesh.must("address for devices", err)
	return "https://" + DeviceHost + ":" + port
}

// DeviceSettings returns the initial configuration, with device_url pointing to this node.
func (r *Region) DeviceSettings() string {
	return strings.Replace(r.mesh.services.yaml(), "name: mesh\n",
		fmt.Sprintf("name: mesh\ndevice_url: %s\n", r.DeviceURL()), 1)
}
