package proxy

import "testing"

func FuzzLinksKeepAllOtherBytes(f *testing.F) {
	for _, seed := range []string{"0; url='/a'", "5", `0;"`, `</a>; title="\"<b>", </c`, `"\`} {
		f.Add(seed)
	}
	same := func(at string) string { return at }
	f.Fuzz(func(t *testing.T, line string) {
		if refresh, links := mapRefresh(line, same), mapLinks(line, same); refresh != line || links != line {
			t.Errorf("an identity mapping changed %q to %q (Refresh) and %q (Link), want it unchanged", line, refresh, links)
		}
	})
}
