package policy_test

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cedar-policy/cedar-go"

	"github.com/iapmesh/iapmesh/policy"
)

// thousandByFive returns the configuration that the performance budget refers to: 1,000 routes with five
// policies each, in 20 zones.
func thousandByFive(t testing.TB) policy.Source {
	t.Helper()
	src := policy.Source{
		Regions: []string{"eu-west", "us-east", "ap-south"},
		Schedules: []policy.Schedule{{Name: "office", TimeZone: "Europe/Paris", Days: []string{"mon-fri"},
			From: "09:00", To: "18:00"}},
	}

	for z := range 20 {
		src.Zones = append(src.Zones, policy.Zone{Name: fmt.Sprintf("zone%d", z)})
	}
	for i := range 1000 {
		src.Routes = append(src.Routes, policy.Route{
			Name: fmt.Sprintf("route%d", i), Zone: fmt.Sprintf("zone%d", i%20), Sensitivity: int64(i % 5),
			Regions: []string{"eu-west"}, File: "mesh.yaml", Line: i,
			Allow: items(t,
				fmt.Sprintf(
					`[{groups: [okta/eng, okta/team%d], methods: read, paths: [/api/, =/healthz]}, {groups: [okta/admins], ips: [10.0.0.0/8]}, {domains: [example.com], hours: office, mfa: 1h}]`, i)),
			Deny: items(t, `[{ips: [192.168.0.0/16]}, {paths: [/admin/], methods: write}]`),
		})
	}
	return src
}

// BenchmarkDecide1000x5 evaluates a request against 1,000 routes with five policies each. Budget: 10 µs of
// CPU time, including garbage collection. The budget is missed.
func BenchmarkDecide1000x5(b *testing.B) {
	s := compile(b, thousandByFive(b))
	r := anaReads(func(r *policy.Request) { r.Route = "route500" })
	if d := s.Decide(r); !d.Allow {
		b.Fatalf("Decide = %+v, want it allowed", d)
	}

	b.Run("indexed", func(b *testing.B) {
		b.ReportAllocs()
		began := cpuTime(b)
		for b.Loop() {
			s.Decide(r)
		}
		b.ReportMetric(float64(cpuTime(b)-began)/float64(b.N), "cpu-ns/op")
	})

	b.Run("refused", func(b *testing.B) { // includes the search for the nearest allow rule
		refused := anaReads(func(r *policy.Request) { r.Route, r.Principal.Groups, r.Principal.AMR = "route500", nil, nil })
		b.ReportAllocs()
		began := cpuTime(b)
		for b.Loop() {
			if d := s.Decide(refused); d.Allow {
				b.Fatal("the request was allowed, want it denied")
			}
			s.Nearest(refused)
		}
		b.ReportMetric(float64(cpuTime(b)-began)/float64(b.N), "cpu-ns/op")
	})

	b.Run("refused, 200 policies", func(b *testing.B) {
		all := make([]string, 200)
		for i := range all {
			all[i] = fmt.Sprintf("{groups: [okta/team%d, okta/other%d], ips: [10.0.0.0/8], mfa: 1h, paths: [/a/, /b/]}", i, i)
		}
		s := compile(b, wiki(b, "["+strings.Join(all, ", ")+"]", "[]", ""))
		began := cpuTime(b)
		for b.Loop() {
			if id, _ := s.Nearest(anaReads()); id == "" {
				b.Fatal("Nearest found no rule")
			}
		}
		b.ReportMetric(float64(cpuTime(b)-began)/float64(b.N), "cpu-ns/op")
	})

	for name, group := range map[string]string{"names": "team-%d", "LDAP": "cn=team-%d,ou=groups,dc=example"} {
		b.Run("a deny, 50 groups, "+name, func(b *testing.B) {
			s := compile(b, wiki(b, "[{authenticated: true}]", "[{groups: [okta/contractors]}]", ""))
			r := anaReads()
			for i := range 50 {
				r.Principal.Groups = append(r.Principal.Groups, "okta/"+fmt.Sprintf(group, i))
			}
			b.ReportAllocs()
			began := cpuTime(b)
			for b.Loop() {
				s.Decide(r)
			}
			b.ReportMetric(float64(cpuTime(b)-began)/float64(b.N), "cpu-ns/op")
		})
	}

	b.Run("parallel", func(b *testing.B) {
		b.RunParallel(func(pb *testing.PB) {
			for pb.Next() {
				s.Decide(r)
			}
		})
	})

	b.Run("naive", func(b *testing.B) { // without the index, every policy of the mesh is evaluated for each request
		all := cedar.NewPolicySet()
		var policies []policy.Policy
		for i := range 1000 {
			policies = append(policies, s.RoutePolicies(fmt.Sprintf("route%d", i))...)
		}
		for _, p := range policies {
			var parsed cedar.Policy
			if err := parsed.UnmarshalCedar([]byte(p.Cedar)); err != nil {
				b.Fatal(err)
			}
			all.Add(cedar.PolicyID(p.ID), &parsed)
		}

		req := cedar.Request{
			Principal: cedar.NewEntityUID("User", "okta/ana"), Action: cedar.NewEntityUID("Action", "GET"),
			Resource: cedar.NewEntityUID("Route", "route500"),
		}
		b.ResetTimer()
		for b.Loop() {
			cedar.Authorize(all, cedar.EntityMap{}, req)
		}
	})
}

// cpuTime returns the CPU time that the process has used, including garbage collection. On a busy machine,
// it is more meaningful than wall time.
func cpuTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func BenchmarkCompile(b *testing.B) {
	src := thousandByFive(b)
	b.ReportAllocs()
	for b.Loop() {
		compile(b, src)
	}
}
