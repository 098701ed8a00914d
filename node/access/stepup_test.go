package access_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const laptops = `---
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
`

// billingRequiring returns the routes configuration with extra conditions in the first rule of billing.
func billingRequiring(keys string) string {
	return strings.NewReplacer("[okta/finance]}", "[okta/finance], "+keys+"}",
		"name: mesh\n", "name: mesh\ndevice_url: https://device.example.com\n").Replace(routes) + laptops
}

func anaOnHerLaptop() identity.Identity {
	return identity.Identity{Subject: "okta/ana", Groups: []string{"okta/finance"}, ACR: []string{"phr"},
		Device: &identity.Device{Authority: "laptops", ID: "C02XK1", CA: "ab", Serial: "1f", Until: now.Add(time.Hour)}}
}

func onLaptop(r *audit.Record) { r.Detail = anaOnHerLaptop().SignInDetail() }

func TestExplainShowsACRAndDeviceConditions(t *testing.T) {
	t.Parallel()
	mesh := billingRequiring("acr: phr, devices: laptops")
	record := newLeader(t, mesh).allowed
	finance, signInOnLaptop := groupsRecord(6*time.Hour, "okta/finance"), groupsRecord(6*time.Hour, "okta/finance")
	onLaptop(&signInOnLaptop)

	for name, tc := range map[string]struct {
		records   []audit.Record
		wantTexts []string
	}{
		"allowed": {records: []audit.Record{finance, record(onLaptop)}, wantTexts: []string{`"had":"phr","met":true`,
			`"had":"laptops/C02XK1","met":true`, `"laptops/C02XK1, serial number 1f"`, `"ACR"`, "still be allowed now"}},
		"refused": {records: []audit.Record{finance, record(refused("default deny"))},
			wantTexts: []string{`"had":"no acr"`, `"had":"no managed device"`, "Now it would be allowed"}},
		"a token without what its sign-in has": {records: []audit.Record{signInOnLaptop, record(refused("default deny"))},
			wantTexts: []string{`"had":"no acr"`, `"had":"no managed device"`}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := newLeader(t, mesh)
			l.signIn("ana@example.com", anaOnHerLaptop())
			l.log.records = tc.records

			e, err := l.client().Explain(t.Context(), requestID)
			if err != nil {
				t.Fatal(err)
			}

			all, _ := json.Marshal(e)
			for _, want := range tc.wantTexts {
				if e.Again.Result != access.Same || !strings.Contains(string(all), want) {
					t.Errorf("want the same decision and the text %s, got explanation %s", want, all)
				}
			}
		})
	}
}

func TestExplainAdvisesStepUpOnlyIfItHelps(t *testing.T) {
	t.Parallel()
	const again = "Step-up authentication would allow it. They must sign in again "
	for keys, want := range map[string]string{
		"mfa: 1h":                       again + "with MFA.",
		"acr: [a, b], devices: laptops": again + "with the acr a or b and on a device managed by laptops.",
		"acr: a}, {authenticated: true, devices: laptops": again +
			"with the acr a; or on a device managed by laptops.",
		"devices: laptops, ips: [10.0.0.1]": "",
	} {
		l := newLeader(t, billingRequiring(keys))
		l.log.records = []audit.Record{groupsRecord(6*time.Hour, "okta/finance"), l.allowed(refused("default deny"))}
		e, err := l.client().Explain(t.Context(), requestID)
		if err != nil {
			t.Fatal(err)
		}

		about := slices.DeleteFunc(e.Advice, func(text string) bool { return !strings.Contains(text, "must sign in again") })
		if got := strings.Join(about, "\n"); got != want {
			t.Errorf("rule with %s: advice = %q, want %q", keys, got, want)
		}
	}
}

func TestListAccessReportsACRAndDeviceConditions(t *testing.T) {
	t.Parallel()
	m := newMesh(t, billingRequiring("acr: phr, devices: laptops"))
	m.signIn("ana@example.com", anaOnHerLaptop())
	m.signIn("bob@example.com", identity.Identity{Subject: "okta/bob", Groups: []string{"okta/finance"}})

	resp := m.listAccess(t, &iapmeshv1.ListAccessRequest{Route: "billing"})
	const depends = "billing: depends billing#0 with a sign-in of the class phr and on a device of laptops"
	if diff := cmp.Diff([]string{depends, depends + "!"}, formatAccess(resp)); diff != "" {
		t.Error(diff)
	}

	const want = " Their last sign-in has the acr phr. They last signed in on the device laptops/C02XK1."
	if got := access.StandingText(resp.Users[0]); got != want || access.StandingText(resp.Users[1]) != "" {
		t.Errorf("StandingText for ana = %q, want %q, and none for bob", got, want)
	}
}

func TestPreviewReportsChangesToACRAndDeviceConditions(t *testing.T) {
	t.Parallel()
	const ana = "billing: 1 user: ana@example.com; anybody in okta/finance: GET billing.example.com/"
	for name, tc := range map[string]struct {
		before, after string
		want          []string
	}{
		"a device is added": {"", "devices: laptops", []string{"-" + ana}},
		"a class is dropped": {"acr: phr, devices: laptops", "devices: laptops",
			[]string{"+" + ana + ", on a device managed by laptops"}},
		"another class": {"acr: phr", "acr: low",
			[]string{"+" + ana + ", with the acr low", "-" + ana + ", with the acr phr"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := newLeader(t, billingRequiring(tc.before))
			l.signIn("ana@example.com", anaOnHerLaptop())

			p, err := l.client().Preview(t.Context(), l.dryRun(t, billingRequiring(tc.after)), 0)
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(tc.want, effects(p)[1:]); diff != "" {
				t.Error(diff)
			}
		})
	}
}

func TestPreviewCountsRecordedRequestsWithoutDevice(t *testing.T) {
	t.Parallel()
	l := newLeader(t, billingRequiring(""))
	l.signIn("ana@example.com", anaOnHerLaptop())
	l.log.records = []audit.Record{l.allowed(onLaptop), l.allowed(), l.allowed(onLaptop)}

	p, err := l.client().Preview(t.Context(), l.dryRun(t, billingRequiring("devices: laptops")), 10)
	if err != nil || len(p.Losses) != 1 || p.Losses[0].Users[0].Requests != 1 {
		t.Errorf("Preview: error %v, result %+v; want one loss that affects 1 recorded request", err, p)
	}
}

func TestPreviewNamesChangedDeviceAuthority(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, billingRequiring("devices: laptops"))
	p, err := l.client().Preview(t.Context(), l.dryRun(t, billingRequiring("devices: laptops")+"id: serial\n"), 0)
	if err != nil || !slices.Equal(p.Unjudged, []string{"id of DeviceAuthority/laptops"}) {
		t.Errorf("Preview: error %v, result %+v; want the id of DeviceAuthority/laptops listed as not evaluated", err, p)
	}
}
