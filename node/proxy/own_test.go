package proxy_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestUserEndpointShowsACRAndDevice(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	view := mesh.apply(strings.Replace(settingsYAML, "name: mesh", "name: mesh\ndevice_url: https://device.example.com", 1) + `
---
kind: DeviceAuthority
name: laptops
ca: |
  -----BEGIN CERTIFICATE-----
  MIH6MIGtoAMCAQICFH4Yx1gdNMJkURV+DPbhqTyXjot8MAUGAytlcDASMRAwDgYD
  VQQDDAdMYXB0b3BzMCAXDTI2MTIyODIyNTk0M1oYDzIxMjYxMjA0MjI1OTQzWjAS
  MRAwDgYDVQQDDAdMYXB0b3BzMCowBQYDK2VwAyEAf0coKPtj9EiN2qwIfei15ogn
  92AYIth/6MTDEhN4cbujEzARMA8GA1UdEwEB/wQFMAMBAf8wBQYDK2VwA0EAd2uQ
  M8x1wxS/KW/MbdWbOf9F2yCFzi2nlJb5txa7jEMUJHhqNDM7cRQEqVeflitoZq19
  zez3URpbmjuwMQIjDg==
  -----END CERTIFICATE-----
`)

	who := identity.Identity{Subject: "okta/00u1", ACR: []string{"phr"}, Device: &identity.Device{Authority: "laptops",
		ID: "C02XK1", CA: view.Config.DeviceCAs[0].Fingerprint, Serial: "1f", Until: time.Now().Add(time.Hour)}}
	token, _, err := session.NewMinter(mesh.keys, nil).Mint(view, session.Grant{Identity: who})
	if err != nil {
		t.Fatal(err)
	}

	const want = `"acr":"phr","device":{"authority":"laptops","id":"C02XK1","serial":"1f"}`
	res := mesh.get("auth.example.com", "/.iapmesh/user", &http.Cookie{Name: session.CookieName, Value: token})
	if !strings.Contains(strings.Join(strings.Fields(res.body), ""), want) {
		t.Errorf("/.iapmesh/user = %d %s, want it to contain %s", res.StatusCode, res.body, want)
	}
	if res := mesh.get("auth.example.com", "/.iapmesh/user", mesh.ana()); strings.Contains(res.body, `"device"`) {
		t.Errorf("/.iapmesh/user for a session without a device = %s, want no device field", res.body)
	}
}
