//go:build linux

package hosts

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// frame is the unit that a device reads or writes: a virtio_net_hdr followed by an IP packet. With TCP
// segmentation offload, one frame represents up to 45 packets, which saves most system calls. TCP still
// measures its congestion window in 1,500-byte packets, so slow start takes as long as on a real network.
type frame []byte

const (
	virtioHeader = 10
	ipHeader     = 20 // without options
	maxFrame     = virtioHeader + 1<<16

	// Offsets in the virtio, IPv4 and TCP headers.
	virtioGSOType, virtioHeaderLength, virtioGSOSize = 1, 2, 4
	ipLength, ipChecksum, ipDestination              = 2, 10, 16
	tcpSequence, tcpDataOffset, tcpFlags             = 4, 12, 13

	tcpFIN, tcpPSH = 0x01, 0x08
)

// destination returns the frame's IPv4 destination, or the zero address if it is not an IPv4 packet.
func (f frame) destination() netip.Addr {
	if len(f) < virtioHeader+ipHeader || f[virtioHeader]>>4 != 4 {
		return netip.Addr{}
	}
	return netip.AddrFrom4([4]byte(f[virtioHeader+ipDestination:]))
}

// survivors calls lost once for each packet in the frame, and returns frames with the packets that were not
// lost.
func (f frame) survivors(lost func() bool) []frame {
	if f[virtioGSOType] == unix.VIRTIO_NET_HDR_GSO_NONE {
		if lost() {
			return nil
		}
		return []frame{f}
	}

	var frames []frame
	_, start := f.offsets()
	size := int(binary.NativeEndian.Uint16(f[virtioGSOSize:]))
	for at := start; at < len(f); at += size {
		if !lost() {
			continue
		}
		if start < at {
			frames = append(frames, f.part(start, at))
		}
		start = at + size
	}

	if start < len(f) {
		frames = append(frames, f.part(start, len(f)))
	}
	return frames
}

// offsets returns where the TCP header and the payload begin.
func (f frame) offsets() (tcp, payload int) {
	tcp = virtioHeader + 4*int(f[virtioHeader]&0x0f)
	return tcp, tcp + 4*int(f[tcp+tcpDataOffset]>>4)
}

// part returns a frame with the payload f[start:end]. The TCP checksum needs no update: it is offloaded, so the
// receiving kernel does not verify it.
func (f frame) part(start, end int) frame {
	tcpAt, payloadAt := f.offsets()
	if start == payloadAt && end == len(f) {
		return f
	}

	p := slices.Concat(f[:payloadAt], f[start:end])
	ip, tcp := p[virtioHeader:tcpAt], p[tcpAt:payloadAt]
	binary.NativeEndian.PutUint16(p[virtioHeaderLength:], uint16(len(ip)+len(tcp)))

	binary.BigEndian.PutUint32(tcp[tcpSequence:], binary.BigEndian.Uint32(tcp[tcpSequence:])+uint32(start-payloadAt))
	if end < len(f) {
		tcp[tcpFlags] &^= tcpFIN | tcpPSH
	}

	binary.BigEndian.PutUint16(ip[ipLength:], uint16(len(p)-virtioHeader))
	binary.BigEndian.PutUint16(ip[ipChecksum:], 0)
	binary.BigEndian.PutUint16(ip[ipChecksum:], checksum(ip))
	return p
}

// checksum returns the Internet checksum (RFC 1071) of an even number of bytes.
func checksum(header []byte) uint16 {
	var sum uint32
	for word := range slices.Chunk(header, 2) {
		sum += uint32(binary.BigEndian.Uint16(word))
		sum = sum&0xffff + sum>>16
	}
	return ^uint16(sum)
}
