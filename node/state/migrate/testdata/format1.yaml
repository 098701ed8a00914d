kind: Settings
name: mesh
issuer: https://auth.sample.test
sign_in_host: auth.sample.test
jwks_max_age: 1s
session_lifetime: 45m
audience_key_rotation: 240h
---
kind: Route
name: app
hosts: [app.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
allow:
  - {groups: [idp/eng]}
  - {groups: [idp/sales], countries: [FR]}
  - {groups: [idp/sales], paths: [/reports/], mfa: 1h, until: "2999-01-01T00:00Z"}
  - {services: [invoicer, nightly]}
deny:
  - {paths: [/admin/]}
  - {groups: [idp/eng], methods: write, device: {managed: false}}
---
kind: Route
name: public
hosts: [public.sample.test]
upstreams: [{url: "$APPLICATION"}]
preserve_host: true
allow: [{anyone: true}]
---
kind: Route
name: laptops
hosts: [laptops.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
allow: [{authenticated: true, device: {managed: true}}]
---
kind: Route
name: embargo
hosts: [embargo.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
allow: [{authenticated: true}]
deny: [{countries_not: [DE]}]
---
kind: Route
name: wiki
hosts: [wiki.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
---
kind: Service
name: invoicer
spiffe: spiffe://example.com/invoicer
region: eu
groups: [batch]
---
kind: Policy
name: wiki
cedar: |
  // Everybody reads.
  @id("wiki-read") permit (principal is User, action in Action::"read", resource == Route::"wiki")
  unless { principal.suspended };
  @id("wiki-france") permit (principal, action in Action::"any", resource == Route::"wiki")
  when { context.session has country && context.session.country == "FR" };
  @id("wiki-private") forbid (principal, action in Action::"http", resource == Route::"wiki")
  when { context.http.under.contains("/private") }
  unless { context.session.mtls || context.session has device && context.session.device.managed };
