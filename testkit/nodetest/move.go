package nodetest

import (
	"io"
	"net/http"
)

// Move gives a stopped node new listen addresses, as if its machine was rebuilt elsewhere with the same disk.
// If the node advertises a name, the name resolves to the new address.
func (r *Region) Move() {
	m := r.mesh
	r.config.Listen.Mesh, r.config.Listen.Gossip = m.ports.next(), m.ports.next()
	if name := r.config.Advertise.Mesh; name != "" {
		m.network.name(name, r.config.Listen.Mesh)
	}
}

// Advertise makes a stopped node advertise a name as its mesh address.
func (r *Region) Advertise(name string) {
	r.config.Advertise.Mesh = name
	r.mesh.network.name(name, r.config.Listen.Mesh)
}

// AdvertiseUnusedAddress makes a stopped node advertise an address on which nothing listens.
func (r *Region) AdvertiseUnusedAddress() { r.config.Advertise.Mesh = r.mesh.ports.next() }

// JoinAddresses sets a stopped node's join.addresses to the current address of other, or clears it if other
// is nil.
func (r *Region) JoinAddresses(other *Region) {
	r.config.Join.Addresses = nil
	if other != nil {
		r.joinBy(other)
	}
}

func (n *network) name(name, addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.names[name] = addr
}

// Health returns the node's response to /readyz. The status is 0 if the node does not respond.
func (r *Region) Health() (status int, body string) {
	resp, err := http.Get("http://" + r.config.Listen.Ops + "/readyz")
	if err != nil {
		return 0, ""
	}
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, ""
	}
	return resp.StatusCode, string(text)
}
