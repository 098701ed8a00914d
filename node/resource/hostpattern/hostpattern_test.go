package hostpattern_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
)

func TestMatchUpstreamAcceptsOnlyHostsWithinCIDROrWildcard(t *testing.T) {
	t.Parallel()
	for pattern, tc := range map[string]struct{ admitted, refused string }{
		"10.4.0.0/16": {"10.4.0.1", "10.5.0.1 ::ffff:10.4.0.1 10.4.0.1. 010.4.0.1 10.4.1 168034305 10.4.0.1.example.com"},
		"10.4.0.1":    {"10.4.0.1", "10.4.0.2"},
		"0.0.0.0/0":   {"192.0.2.1", "0.0.0.0 127.0.0.1 169.254.1.1 localhost fd00::1"},
		"::/0":        {"fd00::1 FD00:0::1", ":: ::1 fe80::1 fd00::1%eth0 ::ffff:10.0.0.1"},
		"127.0.0.0/8": {"127.0.0.2", "localhost"},
		"*.pr-*.Test.": {"web.pr-1.test WEB.PR-1.TEST.",
			"pr-1.test .pr-1.test a.b.pr-1.test web.prod.test web.pr-1.test.. *.pr-1.test a\u3002b.pr-1.test \u212a.pr-1.test"},
	} {
		if !hostpattern.ValidUpstream(pattern) {
			t.Errorf("ValidUpstream(%s) = false, want true", pattern)
		}
		for hosts, want := range map[string]bool{tc.admitted: true, tc.refused: false} {
			for host := range strings.FieldsSeq(hosts) {
				if got := hostpattern.MatchUpstream(pattern, host); got != want {
					t.Errorf("MatchUpstream(%s, %s) = %t, want %v", pattern, host, got, want)
				}
			}
		}
	}
}

func TestValidUpstreamRejectsInvalidPatterns(t *testing.T) {
	t.Parallel()
	for _, pattern := range []string{"", "*", "10.4.*.*", "shop.*", "*-shop.test", "10.4.0.1/16", "10.4.0.0/33",
		"::ffff:10.0.0.0/104", "fe80::1%eth0", "web:80", "http://web", "a..test", "0x7f000001"} {
		if hostpattern.ValidUpstream(pattern) {
			t.Errorf("ValidUpstream(%q) = true, want false", pattern)
		}
	}
}
