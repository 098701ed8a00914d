package node

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
	"github.com/iapmesh/iapmesh/node/resource"
)

func (c *Config) validateEntrance() error {
	if c.Entrance == "" {
		return nil
	}
	if !c.DialOut {
		return diag.FieldError("entrance", ": only a proxy with dial_out can use it")
	}
	_, err := resource.EntranceAddress(c.Entrance)
	return err
}

// entranceAddress returns the tunnel endpoint as host:port, or "" if the node does not use one.
func (c *Config) entranceAddress() string {
	address, _ := resource.EntranceAddress(c.Entrance) // Validate reports the error
	return address
}

// joinAddresses returns the addresses at which the node looks for control nodes that it does not know yet.
func (c *Config) joinAddresses() []string {
	if c.Entrance != "" {
		return []string{c.entranceAddress()}
	}
	return c.Join.Addresses
}

// viaEntrance returns the function that connects to other nodes through the tunnel endpoint, or nil if the
// node dials them directly.
func (c *Config) viaEntrance(env Env) (peer.Via, error) {
	if c.Entrance == "" {
		return nil, nil
	}
	return dialEntrance(c.Entrance, env)
}

func dialEntrance(name string, env Env) (peer.Via, error) {
	address, err := resource.EntranceAddress(name)
	if err != nil {
		return nil, err
	}
	client, err := entrance.NewClient(entrance.ClientConfig{Address: address, NetDial: env.NetDial,
		LookupHost: env.LookupHost, Getenv: env.Getenv, Watch: reverse.Watch})
	if err != nil {
		return nil, err
	}
	return client.Dial, nil
}

// CheckEntrance verifies that the tunnel endpoint at name (host[:port]) reaches a control node of the mesh
// identified by a provisioning key's pin. It uses the same network path as a joining node, including
// HTTPS_PROXY.
func CheckEntrance(ctx context.Context, name string, pin [32]byte, env Env) error {
	via, err := dialEntrance(name, env)
	if err != nil {
		return err
	}
	c, err := peer.Pinned{Pin: pin, Via: via, Clock: env.Now}.Dial(ctx, name)
	if err != nil {
		return err
	}
	_ = c.Close() // nothing was sent
	return nil
}
