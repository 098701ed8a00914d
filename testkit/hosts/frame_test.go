//go:build linux

package hosts

import (
	"encoding/binary"
	"fmt"
	"slices"
	"testing"

	"golang.org/x/sys/unix"
)

func TestPacketLossSplitsGSOFrameIntoSurvivingSegments(t *testing.T) {
	t.Parallel()

	// Four packets with up to two bytes each, from sequence number 100, and a FIN.
	const tcp, payload = virtioHeader + ipHeader, virtioHeader + ipHeader + 20
	f := append(make(frame, payload), "aabbccd"...)
	f[virtioGSOType] = unix.VIRTIO_NET_HDR_GSO_TCPV4
	binary.NativeEndian.PutUint16(f[virtioGSOSize:], 2)
	copy(f[virtioHeader:], "\x45\x00\x00\x2f\x00\x00\x40\x00\x40\x06\x26\xc5\x0a\x01\x00\x01\x0a\x02\x00\x01")
	f[tcp+tcpSequence+3], f[tcp+tcpDataOffset], f[tcp+tcpFlags] = 100, 5<<4, tcpFIN

	for losses, want := range map[string][]string{
		"....": {"100 aabbccd fin=1"},
		"x...": {"102 bbccd fin=1"},
		".x..": {"100 aa fin=0", "104 ccd fin=1"},
		".xx.": {"100 aa fin=0", "106 d fin=1"},
		"...x": {"100 aabbcc fin=0"},
		"xxxx": nil,
	} {
		var got []string
		packet := -1
		for _, p := range f.survivors(func() bool { packet++; return losses[packet] == 'x' }) {
			got = append(got, fmt.Sprintf("%d %s fin=%d", p[tcp+tcpSequence+3], p[payload:], p[tcp+tcpFlags]))

			ip := p[virtioHeader:]
			if checksum(ip[:ipHeader]) != 0 || int(binary.BigEndian.Uint16(ip[ipLength:])) != len(ip) {
				t.Errorf("loss pattern %s: IP header = %x, want a valid checksum and length", losses, ip[:ipHeader])
			}
		}

		if !slices.Equal(got, want) {
			t.Errorf("loss pattern %s: surviving frames = %q, want %q", losses, got, want)
		}
	}
}
