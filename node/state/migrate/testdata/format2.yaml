kind: Settings
name: mesh
issuer: https://auth.sample.test
sign_in_host: auth.sample.test
jwks_max_age: 1s
session: {token: 45m, max: 8h}
group_key_rotation: 240h
---
kind: Route
name: app
hosts: [app.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
allow:
  - {groups: [idp/eng]}
  - {groups: [idp/sales], paths: [/reports/], mfa: 1h, until: "2999-01-01T00:00Z"}
  - {services: [invoicer]}
deny:
  - {paths: [/admin/]}
  - {groups: [idp/eng], methods: write}
---
kind: Route
name: public
hosts: [public.sample.test]
upstreams: [{url: "$APPLICATION"}]
host: upstream
allow: [{anyone: true}]
---
kind: Route
name: laptops
hosts: [laptops.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
---
kind: Route
name: embargo
hosts: [embargo.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
allow: [{authenticated: true}]
deny: [{anyone: true}]
---
kind: Route
name: wiki
hosts: [wiki.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
---
kind: Service
name: invoicer
groups: [batch]
---
kind: Policy
name: wiki
cedar: |
  // Everybody reads.
  @id("wiki-read") permit (principal is User, action in Action::"read", resource == Route::"wiki");
  @id("wiki-private") forbid (principal, action in Action::"http", resource == Route::"wiki")
  when { context.http.under.contains("/private") };
