package userclient_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

// These are the files of a signed-in user, as release 0.2 writes them.
const (
	oldSignIn = `{"sign_in_host":"127.0.0.1:1","session":"s","key":"k"}`
	oldTokens = `{"session":"s","hosts":{"127.0.0.1:1":{"token":"t","expires":"2999-01-01T00:00:00Z"}}}`
)

// userFiles creates a temporary configuration directory that contains the given files.
func userFiles(t *testing.T, files map[string]string) (dir string) {
	t.Helper()
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_CONFIG_HOME", "")

	profiles, err := profile.Dir()
	if err == nil {
		err = os.MkdirAll(profiles, 0o700)
	}

	dir = filepath.Dir(profiles)
	for name, content := range files {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestFilesWithoutAVersionAreRead(t *testing.T) {
	userFiles(t, map[string]string{"login.json": oldSignIn, "tokens.json": oldTokens})
	token, err := userclient.Client{Timeout: time.Minute}.Token(t.Context(), "127.0.0.1:1")
	if token != "t" || err != nil {
		t.Errorf("Token = %q, error %v; want \"t\"", token, err)
	}
}

func TestFilesFromNewerVersionAreRefusedAndUnchanged(t *testing.T) {
	for _, newer := range []string{"login.json", "tokens.json"} {
		files := map[string]string{"login.json": oldSignIn, "tokens.json": oldTokens}
		files[newer] = `{"version":2,"session":["s"]}`
		dir := userFiles(t, files)

		c := userclient.Client{Timeout: time.Minute}
		_, errToken := c.Token(t.Context(), "127.0.0.1:1")
		_, errSignIn := c.SignIn(t.Context(), "127.0.0.1:1", func(string) { t.Fatal("SignIn opened the browser, want it to fail first") })
		_, errElsewhere := c.SignInElsewhere(t.Context(), "127.0.0.1:1", func(string) (string, error) {
			return "", errors.New("the sign-in has begun")
		})

		for _, err := range []error{errToken, errSignIn, errElsewhere, c.SignOut(t.Context()),
			userclient.CheckLogin()} {
			if !errors.Is(err, fileformat.ErrNewer) {
				t.Errorf("with a newer %s: got error %v, want ErrNewer", newer, err)
			}
		}

		for name, want := range files {
			if got, err := os.ReadFile(filepath.Join(dir, name)); err != nil || string(got) != want {
				t.Errorf("%s changed to %s (read error %v), want it unchanged", name, got, err)
			}
		}
	}
}
