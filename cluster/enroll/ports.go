package enroll

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/derive"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// During a dry run, a control node probes the joining machine's ports, and the machine responds with a nonce.
// The control node connects only to the caller's own IP address, sends no caller-controlled data, and reports
// only whether it received the nonce.

const (
	nonceSize   = 16
	portWait    = 5 * time.Second // timeout of the DNS lookup, and of each port probe
	resendAfter = time.Second     // retransmission interval of UDP probes
)

func (c *Checks) tryPorts(
	ctx context.Context, body *iapmeshv1.CheckJoinBody, source netip.Addr,
) []*iapmeshv1.PortCheck {
	ports := slices.DeleteFunc([]*iapmeshv1.PortCheck{
		{Network: "tcp", Address: body.MeshAddress},
		{Network: "tcp", Address: body.GossipAddress},
		{Network: "udp", Address: body.GossipAddress},
	}, func(p *iapmeshv1.PortCheck) bool { return p.Address == "" || len(body.Nonce) != nonceSize })
	var all sync.WaitGroup
	for _, p := range ports {
		all.Go(func() { p.Result, p.Cause = c.tryPort(ctx, p, source, body.Nonce) })
	}
	all.Wait()
	return ports
}

func (c *Checks) tryPort(
	ctx context.Context, p *iapmeshv1.PortCheck, source netip.Addr, nonce []byte,
) (_ iapmeshv1.CheckResult, cause string) {
	host, portText, _ := net.SplitHostPort(p.Address)
	port, err := strconv.ParseUint(portText, 10, 16)
	if err != nil {
		return iapmeshv1.CheckResult_CHECK_RESULT_FINDING, "the address is not host:port"
	}
	switch matches, err := c.resolvesTo(ctx, host, source); {
	case err != nil:
		return iapmeshv1.CheckResult_CHECK_RESULT_FINDING, "it cannot resolve the name"
	case !matches:
		return iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED,
			"it only connects back to this machine's source address, " + source.String()
	case !c.readsNonce(ctx, p.Network, netip.AddrPortFrom(source, uint16(port)), nonce):
		return iapmeshv1.CheckResult_CHECK_RESULT_FINDING, "this machine did not respond at that address"
	}
	return iapmeshv1.CheckResult_CHECK_RESULT_OK, ""
}

func (c *Checks) resolvesTo(ctx context.Context, host string, ip netip.Addr) (bool, error) {
	found := []string{host}
	if _, err := netip.ParseAddr(host); err != nil {
		ctx, cancel := context.WithTimeout(ctx, portWait)
		defer cancel()
		if found, err = c.LookupHost(ctx, host); err != nil {
			return false, err
		}
	}
	return slices.ContainsFunc(found, func(text string) bool {
		a, err := netip.ParseAddr(text)
		return err == nil && a.Unmap() == ip
	}), nil
}

func (c *Checks) readsNonce(ctx context.Context, network string, at netip.AddrPort, nonce []byte) bool {
	ctx, cancel := context.WithTimeout(ctx, portWait)
	defer cancel()

	conn, err := c.NetDial(ctx, network, at.String())
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	got := make([]byte, nonceSize)
	if network == "tcp" {
		_, err := io.ReadFull(conn, got)
		return err == nil && bytes.Equal(got, nonce)
	}

	for {
		_, err := conn.Write(make([]byte, nonceSize))
		if err := errors.Join(err, conn.SetReadDeadline(time.Now().Add(resendAfter))); err != nil {
			return false
		}
		n, err := conn.Read(got)
		if timeout, ok := errors.AsType[net.Error](err); !ok || !timeout.Timeout() {
			return bytes.Equal(got[:n], nonce)
		}
	}
}

// AnswerPorts listens on the mesh and gossip addresses that the joining node will use, and responds to a
// control node's probes until stop is called. gossip may be empty. It returns the nonce to include in the dry
// run request.
func AnswerPorts(ctx context.Context, mesh, gossip string) (_ []byte, stop func(), _ error) {
	nonce := derive.Random(nonceSize)
	var (
		config  net.ListenConfig
		open    []io.Closer
		serving sync.WaitGroup
	)
	closeAll := func() {
		for _, c := range open {
			c.Close()
		}
		serving.Wait()
	}

	for _, address := range slices.DeleteFunc([]string{mesh, gossip}, func(a string) bool { return a == "" }) {
		l, err := config.Listen(ctx, "tcp", address)
		if err != nil {
			closeAll()
			return nil, nil, err
		}
		open = append(open, l)
		serving.Go(func() { answerConnections(l, nonce) })
	}

	if gossip != "" {
		packets, err := config.ListenPacket(ctx, "udp", gossip)
		if err != nil {
			closeAll()
			return nil, nil, err
		}
		open = append(open, packets)
		serving.Go(func() { answerDatagrams(packets, nonce) })
	}

	return nonce, closeAll, nil
}

func answerConnections(l net.Listener, nonce []byte) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		_, _ = conn.Write(nonce) // the control node reports the probe as failed if this write fails
		conn.Close()
	}
}

// answerDatagrams replies to UDP probes with the nonce. A reply is never larger than the request, which
// prevents amplification attacks.
func answerDatagrams(packets net.PacketConn, nonce []byte) {
	for got := make([]byte, nonceSize); ; {
		n, from, err := packets.ReadFrom(got)
		if err != nil {
			return
		}
		if n == nonceSize {
			_, _ = packets.WriteTo(nonce, from) // the control node retries if the reply is lost
		}
	}
}
