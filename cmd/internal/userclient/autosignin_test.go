package userclient_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/zalando/go-keyring"

	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// The flow with a real mesh and terminal is tested by cmd/iapmesh/testdata/autosignin.

// fakeMesh is a transport to a mesh that signs in at auth.example.com and serves git.example.com.
type fakeMesh struct {
	t    *testing.T
	down bool
}

func (m fakeMesh) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	switch {
	case r.URL.Host != "auth.example.com":
		m.t.Errorf("unexpected request to %s", r.URL)
	case m.down:
		return nil, errors.New("unreachable")
	case r.URL.Path == login.PathHost && r.URL.Query().Get("name") == "git.example.com":
		w.Body.WriteString(`{"served":true}`)
	case r.URL.Path == login.PathHost:
		w.Body.WriteString(`{"served":false}`)
	case r.URL.Path == login.PathCode:
		w.Body.WriteString(`{"session":"s","key":"k"}`)
	}
	return w.Result(), nil
}

// signedIn stores a login, and returns an AutoSignIn whose user confirms every tab.
func signedIn(t *testing.T, mesh fakeMesh) (_ *userclient.AutoSignIn, tabs *atomic.Int32) {
	t.Helper()
	dir := userFiles(t, map[string]string{"login.json": `{"sign_in_host":"auth.example.com","session":"s","key":"k"}`})
	yesterday := time.Now().Add(-24 * time.Hour)
	if err := os.Chtimes(filepath.Join(dir, "login.json"), yesterday, yesterday); err != nil {
		t.Fatal(err)
	}
	keyring.MockInit()

	tabs = new(atomic.Int32)
	return &userclient.AutoSignIn{
		Client: userclient.Client{Timeout: time.Minute, Transport: mesh},
		Browse: func(address string) error {
			tabs.Add(1)
			u, err := url.Parse(address)
			if err != nil {
				return err
			}
			resp, err := http.Get("http://127.0.0.1:" + u.Query().Get("port") +
				"/?code=c&host=auth.example.com&state=" + u.Query().Get("state"))
			if err != nil {
				return err
			}
			return resp.Body.Close()
		},
	}, tabs
}

func refused() error { return fault.New(fault.Unauthenticated, "refused") }

func TestRefusedNewLoginOpensNoSecondTab(t *testing.T) {
	auto, tabs := signedIn(t, fakeMesh{t: t})
	nextCommand := &userclient.AutoSignIn{Client: auto.Client, Browse: auto.Browse}

	for _, command := range []*userclient.AutoSignIn{auto, auto, nextCommand} {
		if err := command.Do(t.Context(), "git.example.com", refused); !fault.Is(err, fault.Unauthenticated) {
			t.Errorf("Do: got error %v, want Unauthenticated", err)
		}
	}
	if tabs.Load() != 1 {
		t.Errorf("opened %d tabs, want 1", tabs.Load())
	}
}

func TestHostOfOtherMeshGetsNoRequestAndNoTab(t *testing.T) {
	auto, tabs := signedIn(t, fakeMesh{t: t})

	err := auto.Do(t.Context(), "git.example.net", func() error {
		_, err := auto.Client.Token(t.Context(), "git.example.net")
		return err
	})
	if !errors.Is(err, userclient.ErrOtherMesh) || tabs.Load() != 0 {
		t.Errorf("Do: got error %v and %d tabs, want ErrOtherMesh and no tab", err, tabs.Load())
	}
}

func TestUnconfirmedHostGetsNoTab(t *testing.T) {
	auto, tabs := signedIn(t, fakeMesh{t: t, down: true})

	err := auto.Do(t.Context(), "git.example.com", refused)
	if !fault.Is(err, fault.Unauthenticated) || !strings.Contains(err.Error(), "auth.example.com: unreachable") || tabs.Load() != 0 {
		t.Errorf("Do: got error %v and %d tabs, want Unauthenticated with the cause, and no tab", err, tabs.Load())
	}
}
