package target_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"net/url"
	"path"
	"regexp"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

const allForms = "encoded_slash, double_slash, semicolon, backslash, encoded_percent, non_utf8"

// filesConfig returns a configuration with a public route that denies some paths, and a private route at
// /private.
func filesConfig(tb testing.TB, allowPaths, more string) *resource.Configuration {
	tb.Helper()

	config, _, message := review(twoProviders + `--- {kind: Route, name: files, hosts: [files.example.com], ` +
		website + `allow_paths: [` + allowPaths + `], allow: [{anyone: true}], ` + more + `
  deny: [{paths: [/admin/, /docs/secret/, /café/]}]}
--- {kind: Route, name: private, hosts: [files.example.com], path: /private, ` + website + `
  identity_providers: [okta], allow: [{authenticated: true}]}`)
	if config == nil {
		tb.Fatal(message)
	}
	return config
}

// answerTo returns the predicted result of an anonymous request: "allowed", "denied", or the reason for a
// 400.
func answerTo(config *resource.Configuration, uri string) string {
	request := policy.Request{Anonymous: true, Method: "GET", Host: "files.example.com", Region: "eu",
		SourceIP: netip.MustParseAddr("192.0.2.1"), Now: time.Now()}
	got, err := target.Predict(config, request, uri, target.EveryRegion)

	switch {
	case err != nil:
		return err.Error()
	case got.Allow:
		return "allowed"
	case len(got.Policies) > 0:
		return "denied"
	default:
		return got.Reason
	}
}

func TestRefusalNamesTheOptionThatAllowsThePath(t *testing.T) {
	t.Parallel()

	for uri, option := range map[string]string{
		"/job/shop/job/feature%252Flogin/": "encoded_percent",
		"/100%25beef.txt":                  "encoded_percent",
		"/My%2520Report.pdf":               "encoded_percent",
		"/a%25252Fb":                       "encoded_percent",
		"/100%beef.txt":                    "non_utf8",
		"/men%FC.txt":                      "non_utf8",
		"/photos/%C1gnes/%C0%20la%20mer":   "non_utf8",
	} {
		if got := answerTo(filesConfig(t, "", ""), uri); !strings.Contains(got, "add "+option+" to allow_paths") {
			t.Errorf("result for %s without allow_paths = %s, want a refusal that suggests %v", uri, got, option)
		}
		if got := answerTo(filesConfig(t, option, ""), uri); got != "allowed" {
			t.Errorf("result for %s with allow_paths [%s] = %s, want allowed", uri, option, got)
		}
	}
}

func TestDenyRuleAppliesToEveryDecodingOfPath(t *testing.T) {
	t.Parallel()
	config := filesConfig(t, allForms, "")

	for uri, want := range map[string]string{
		"/%2561dmin/x":                           "denied",
		"/%252561dmin/x":                         "denied",
		"/%25%36%31dmin/x":                       "denied",
		"/%25u0061dmin/x":                        "denied",
		"/%2541DMIN/x":                           "denied",
		"/admin%252Fx":                           "denied",
		"/admin%255Cx":                           "denied",
		"/admin%253Bv=1/x":                       "denied",
		"/admin%253Fx":                           "denied",
		"/%252Fadmin/x":                          "denied",
		"/ad%FFmin/x":                            "denied",
		"/ad%25FFmin/x":                          "denied",
		"/%25%FF61dmin/x":                        "denied",
		"/admin%FFx":                             "denied",
		"/%C1%A1dmin/x":                          "denied",
		"/%E0%81%A1dmin/x":                       "denied",
		"/docs%C0%AFsecret/x":                    "denied",
		"/caf%E9/x":                              "denied",
		"/caf%25C3%25A9/x":                       "denied",
		"/docs;%2Fx/secret/x":                    "denied",
		"/%2564ocs;%252Fx/secret/x":              "denied",
		"/x/%252e%252e/admin/":                   "dot segment",
		"/x/%C0%AE%C0%AE/admin/":                 "dot segment",
		"/x/%C0%2E%C0%2E/admin/":                 "dot segment",
		"/x/.%FF./admin/":                        "dot segment",
		"/x%252F..%252Fadmin/":                   "dot segment",
		"/admin%2500x":                           "control character",
		"/x%250D%250Ay":                          "control character",
		"/%2570rivate/x":                         "another route",
		"/pri%FFvate/x":                          "another route",
		"/.iapmesh/sign%255Fin":                  "encoded twice",
		"/%25" + strings.Repeat("25", 80) + "41": "too many ways",
	} {
		if got := answerTo(config, uri); !strings.Contains(got, want) {
			t.Errorf("result for %s = %s, want %s", uri, got, want)
		}
	}
}

func TestDecodingLimitIsLowerForLongPaths(t *testing.T) {
	t.Parallel()
	config := filesConfig(t, allForms, "")
	long, nested := "/"+strings.Repeat("a", 7000), "/%25"+strings.Repeat("25", 30)+"41"

	for _, uri := range []string{nested, long + "/feature%252Flogin"} {
		if got := answerTo(config, uri); got != "allowed" {
			t.Errorf("result for a path of %d bytes = %s, want allowed", len(uri), got)
		}
	}
	if got := answerTo(config, long+nested); !strings.Contains(got, "too many ways") {
		t.Errorf("result for a long path with many decodings = %s, want \"too many ways\"", got)
	}
}

func TestDoubleEncodedPathCannotEscapeUpstreamPath(t *testing.T) {
	t.Parallel()
	config := filesConfig(t, allForms, "upstream_path: /public,")
	fullWidthDot := "%25EF%25BC%258E"

	if got := answerTo(config, "/a%2520b"); got != "allowed" {
		t.Errorf("result for a double-encoded file name = %s, want allowed", got)
	}
	if got := answerTo(config, "/"+fullWidthDot+fullWidthDot+"/x"); !strings.Contains(got, "route replaces") {
		t.Errorf("result for double-encoded full-width dots = %s, want a refusal with \"route replaces\"", got)
	}
}

// serverSteps returns transformations that imitate how servers decode a path. They share no code with the
// proxy.
func serverSteps() []func(string) string {
	escape, parameters := regexp.MustCompile(`%[[:xdigit:]]{2}`), regexp.MustCompile(`;[^/]*`)

	return []func(string) string{
		func(p string) string {
			return escape.ReplaceAllStringFunc(p, func(e string) string {
				decoded, _ := url.PathUnescape(e) // the pattern matches only valid escapes
				return decoded
			})
		},
		func(p string) string { return parameters.ReplaceAllString(p, "") },
		func(p string) string { return strings.ToValidUTF8(p, "") },
		strings.NewReplacer(`\`, "/").Replace,
		strings.NewReplacer("\xc0\xaf", "/", "\xc0\xae", ".").Replace,
	}
}

// reachesSecret applies every chain of up to depth steps to p. It returns the first result that is a denied
// path, or "" if there is none.
func reachesSecret(steps []func(string) string, p string, depth int) string {
	if strings.HasPrefix(path.Clean(p)+"/", "/docs/secret/") {
		return p
	}

	for _, step := range steps {
		next := step(p)
		if depth == 0 || next == p {
			continue
		}
		if found := reachesSecret(steps, next, depth-1); found != "" {
			return found
		}
	}
	return ""
}

// disguise encodes some bytes of a path, and inserts text that some servers remove.
func disguise(r *rand.Rand, p string) string {
	noise := []string{"\xff", ";x", ";/x", "/", `\`, "\xc0\xaf", "/x/..", "x"}

	for round := r.IntN(3); round >= 0; round-- {
		if r.IntN(2) == 0 {
			at := 1 + r.IntN(len(p))
			p = p[:at] + noise[r.IntN(len(noise))] + p[at:]
		}

		var encoded strings.Builder
		for _, c := range []byte(p[1:]) {
			if c == '%' || c == '\\' || c >= 0x80 || r.IntN(8) == 0 {
				fmt.Fprintf(&encoded, "%%%02X", c)
			} else {
				encoded.WriteByte(c)
			}
		}
		p = "/" + encoded.String()
	}

	return p
}

func TestAllowedPathNeverDecodesToDeniedPathAcrossServers(t *testing.T) {
	t.Parallel()
	config, steps, r := filesConfig(t, allForms, ""), serverSteps(), rand.New(rand.NewPCG(1, 2))

	allowed := 0
	for range 1500 {
		uri := disguise(r, "/docs/secret/x")
		if answerTo(config, uri) != "allowed" {
			continue
		}

		allowed++
		if found := reachesSecret(steps, uri, 6); found != "" {
			t.Fatalf("%s is allowed, but a server may read it as the denied path %q", uri, found)
		}
	}

	if allowed < 50 {
		t.Errorf("allowed paths = %d, want at least 50 for the test to be meaningful", allowed)
	}
}

func FuzzDecodings(f *testing.F) {
	for _, seed := range []string{"/a%252Fb", "/%25u0061", "/%C0%AF%FC%80", "/a;%2Fb", "/d%256Fcs/secre%FFt/"} {
		f.Add(seed)
	}
	config, steps := filesConfig(f, allForms, ""), serverSteps()

	f.Fuzz(func(t *testing.T, uri string) {
		route, parsed, err := target.Route(config, "files.example.com", uri)
		if err != nil {
			return
		}

		decodings, err := parsed.Decodings(route)
		if err != nil {
			t.Fatalf("Route accepted %q, but Decodings failed: %v", uri, err)
		}
		for _, p := range append(decodings, parsed.Clean) {
			if !utf8.ValidString(p) || path.Clean(p) != strings.TrimSuffix(p, "/") && p != "/" {
				t.Fatalf("%q has the decoding %q, which is not canonical", uri, p)
			}
		}

		if found := reachesSecret(steps, parsed.Raw, 5); found != "" && answerTo(config, uri) == "allowed" {
			t.Fatalf("%q is allowed, but a server may read it as the denied path %q", uri, found)
		}
	})
}
