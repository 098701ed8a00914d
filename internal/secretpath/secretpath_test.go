package secretpath_test

import (
	"encoding/base64"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/secretpath"
)

const (
	keyLine = "MC4CAQAwBQYDK2VwBCIEIHk7u/3mZq0Rb1xTnE9vWd+LpA4sYc2JgF8hXe5oKiUt"
	pemKey  = "-----BEGIN PRIVATE KEY-----\n" + keyLine + "\n-----END PRIVATE KEY-----\n"
)

var profile = "{\n  \"version\": 1,\n  \"name\": \"ana\",\n  \"key\": " + strconv.Quote(pemKey) + "\n}\n"

func TestCheckRejectsSecretContentsGivenAsPath(t *testing.T) {
	t.Parallel()
	oneLine := strings.ReplaceAll(profile, "\n", "")

	for name, value := range map[string]string{
		"profile":                  profile,
		"on one line":              oneLine,
		"quoted":                   strconv.Quote(profile),
		"without quotes":           strings.ReplaceAll(oneLine, `"`, ""),
		"byte order mark":          "\uFEFF" + oneLine,
		"below a directory":        "/etc/iapmesh/" + oneLine + ".json",
		"base64":                   base64.StdEncoding.EncodeToString([]byte(profile)),
		"first word of a profile":  "{",
		"PEM":                      pemKey,
		"first word of a PEM file": "-----BEGIN",
		"key without its markers":  keyLine,
		"key that starts with /":   "/Xk3fT9aQ2bLm7ZpR4vN8cY1wHs6dEu0JgB5oKi+qAt=",
		"JWT":                      "eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJqb2IifQ.c2lnbmF0dXJl",
	} {
		for _, err := range []error{secretpath.Check(value), secretpath.CheckName(value, value)} {
			if !errors.Is(err, secretpath.ErrContents) || !fault.Is(err, fault.Invalid) {
				t.Errorf("%s: error = %v, want an Invalid ErrContents", name, err)
			}
		}
	}
}

func TestTruncatedProfileIsRefusedIfItContainsTheKey(t *testing.T) {
	t.Parallel()
	text := strings.ReplaceAll(profile, "\n", "")
	keyStart := strings.Index(text, keyLine)

	for start := range keyStart + 1 {
		for end := keyStart + len(keyLine); end <= len(text); end++ {
			if part := text[start:end]; secretpath.CheckName(part, part) == nil {
				t.Fatalf("CheckName(%q) succeeded, want an error because the text contains the key", part)
			}
		}
	}
}

func TestTokensAreRefusedAsPathsButNotAsNames(t *testing.T) {
	t.Parallel()
	for _, value := range []string{
		"hvs.Xk3fT9aQ2bLm7ZpR4vN8cY1w",
		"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",
		"9fceb02d0ae598e95dc970b74767f19372d61af8",
		"6f1c2a9e-0b7d-4e53-9a41-c8d2f3b5e607",
	} {
		if err := secretpath.Check(value); err == nil {
			t.Errorf("Check(%q) = nil, want an error", value)
		}
		if err := secretpath.CheckName(value, value); err != nil {
			t.Errorf("CheckName(%q) = %v, want nil", value, err)
		}
	}
}

func TestOrdinaryPathsAreAccepted(t *testing.T) {
	t.Parallel()
	for _, path := range []string{
		"", "-", "default", "prod.json", "/etc/iapmesh/join.key\n", "my private key.pem",
		"secrets/production/TerraformAdminProfile2027",
		"ci-9fceb02d0ae598e95dc970b74767f19372d61af8",
		"{{ .Values.profile }}", "${HOME}/admin.json", "{prod}/admin",
		"/tmp/tmp.Xk3fT9aQ2b/Lm7ZpR4vN8cY1wHs6dEu0JgB5oKi",
		"Xk3fT9aQ2bLm7ZpR4vN8cY1wHs6dEu0JgB5oKiqAt.json",
		"/var/lib/kubelet/pods/6f1c2a9e-0b7d-4e53-9a41-c8d2f3b5e607/volumes/kubernetes.io~secret/join/key",
		`C:\Users\Ana\AppData\Roaming\iapmesh\Xk3fT9aQ2b\token`,
		strings.Repeat("/deeply/nested", 40),
	} {
		if err := secretpath.Check(path); err != nil {
			t.Errorf("Check(%q) = %v, want nil", path, err)
		}
	}
}

func TestExistingFileIsAccepted(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "-----BEGIN")
	if secretpath.Check(path) == nil {
		t.Fatal("Check of a missing file named like a PEM header succeeded, want an error")
	}

	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := secretpath.Check(path); err != nil {
		t.Errorf("Check of an existing file = %v, want nil", err)
	}
}

func TestFromSDKRedactsCredentialsInEnvironment(t *testing.T) {
	const variable = "GOOGLE_APPLICATION_CREDENTIALS"
	original := errors.New("open " + profile + ": file name too long")

	t.Setenv(variable, "/etc/gcp/missing.json")
	if err := secretpath.FromSDK(original); !errors.Is(err, original) {
		t.Errorf("with a path: error = %v, want the SDK's error", err)
	}

	t.Setenv(variable, profile)
	if got := secretpath.FromSDK(original).Error(); strings.Contains(got, keyLine) || !strings.Contains(got, variable) {
		t.Errorf("with contents: error = %q, want the variable's name without its value", got)
	}
	if err := secretpath.FromSDK(nil); err != nil {
		t.Errorf("after a successful call: error = %v, want nil", err)
	}
}
