# Versions of resources for TestIncrementalViewEqualsViewFromScratch. The first version of each resource is in
# the initial configuration. Not all combinations are valid.
{kind: Settings, name: mesh, issuer: 'https://mesh.example.com', sign_in_host: auth.example.com, device_url: 'https://device.example.com:8443'}
---
{kind: Settings, name: mesh, issuer: 'https://mesh.example.com:8443', sign_in_host: auth.example.com, device_url: 'https://device.example.com:8443',
  regions: [ap-south], trusted_proxies: [10.9.0.0/16], console: {hosts: [console.example.com], viewers: [service/ci]}}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://okta.example.com', client_id: a}}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://gitlab.com', client_id: a}}
---
{kind: IdentityProvider, name: open, oidc: {issuer: 'https://gitlab.com', client_id: b}}
---
{kind: IdentityProvider, name: open, oidc: {issuer: 'https://closed.example.com', client_id: b}}
---
{kind: DeviceAuthority, name: laptops, ca: FIRST_CA}
---
{kind: DeviceAuthority, name: laptops, ca: SECOND_CA}
---
{kind: Schedule, name: office, time_zone: UTC, from: "08:00", to: "19:00"}
---
{kind: Schedule, name: office, time_zone: UTC, days: [sun]}
---
{kind: Service, name: ci, groups: [ci], tokens: [{issuer: 'https://ci.example.com', claims: {sub: one}}]}
---
{kind: Service, name: ci, groups: [ci, leads], tokens: [{issuer: 'https://ci.example.com', claims: {sub: two}}]}
---
{kind: TemporaryGroup, name: oncall, requesters: [okta/eng], approvers: [okta/leads], max: 1h}
---
{kind: TemporaryGroup, name: oncall, requesters: [okta/ops], approvers: [okta/leads], max: 2h}
---
{kind: Zone, name: prod}
---
{kind: Zone, name: shop, parents: [prod], editors: {groups: [service/ci], hosts: ['*.shop.example.com']}}
---
{kind: Zone, name: shop, editors: {groups: [okta/leads], hosts: ['*.shop.example.com'], public: true}}
---
{kind: Zone, name: shop, parents: [prod]}
---
{kind: Policy, name: global, cedar: '@id("night") forbid (principal in Group::"okta/temps", action, resource) unless { context.time.active.contains("office") };'}
---
{kind: Policy, name: global, cedar: '@id("readers") permit (principal, action in Action::"read", resource in Zone::"prod");'}
---
{kind: Policy, name: named, cedar: '@id("no-delete") forbid (principal, action == Action::"DELETE", resource == Route::"wiki");'}
---
{kind: Policy, name: named, cedar: '@id("no-delete") forbid (principal, action == Action::"DELETE", resource) unless { resource == Route::"admin" };'}
---
{kind: Policy, name: named, cedar: '@id("far") forbid (principal in Group::"okta/temps", action, resource) when { resource.regions.contains(Region::"us-east") };'}
---
{kind: Route, name: wiki, hosts: [wiki.example.com], identity_providers: [okta], upstreams: [{url: 'http://127.0.0.1:1'}],
  allow: [{groups: [okta/eng]}], deny: [{groups: [okta/temps], paths: [/private/]}]}
---
{kind: Route, name: wiki, hosts: [wiki.example.com, docs.example.com], identity_providers: [okta], upstreams: [{url: 'http://127.0.0.1:1'}],
  allow: [{groups: [okta/ops], hours: office}, {services: [ci]}], assertion: {headers: [X-Wiki-Token]}, zone: prod}
---
{kind: Route, name: wiki, hosts: [wiki.example.com], identity_providers: [okta], upstreams: [{url: 'http://127.0.0.1:2', region: us-east}],
  allow: [{groups: [okta/eng], devices: [laptops]}], assertion: {claim_headers: {X-Wiki-User: email}}, sensitivity: 2}
---
{kind: Route, name: admin, hosts: [wiki.example.com], path: /admin, identity_providers: [okta], upstreams: [{url: 'http://127.0.0.1:1'}],
  allow: [{groups: [okta/leads]}], request_headers: {X-Admin: 'yes', X-Debug: ''}, health: /health}
---
{kind: Route, name: admin, hosts: [admin.example.com], identity_providers: [okta], upstreams: [{url: 'http://127.0.0.1:1'}],
  allow: [{emails: [ana@example.com]}], request_headers: {X-Wiki-User: nobody}, tags: {team: ops}}
---
{kind: Route, name: admin, hosts: [docs.example.com], answer: {status: 200}, allow: [{anyone: true, paths: [/Public/]}]}
---
{kind: Route, name: forum, hosts: [forum.example.com], identity_providers: [open], upstreams: [{url: 'http://127.0.0.1:1'}],
  allow: [{authenticated: true}]}
---
{kind: Route, name: forum, hosts: [forum.example.com], identity_providers: [open], upstreams: [{url: 'http://127.0.0.1:3'}],
  allow: [{authenticated: true}], tags: {accept: open_provider}, affinity: true}
---
{kind: Route, name: forum, hosts: ['*.example.com'], identity_providers: [open, okta], upstreams: [{url: 'http://127.0.0.1:3'}],
  allow: [{groups: [open/members]}, {domains: [gmail.com]}]}
---
{kind: Route, name: shop.cart, zone: shop, hosts: [cart.shop.example.com], upstreams: [{url: 'http://10.4.0.1', region: eu-west}],
  allow: [{anyone: true}], response_headers: {Cache-Control: 'public, max-age=60'}}
---
{kind: Route, name: shop.cart, zone: shop, hosts: [cart.shop.example.com], identity_providers: [okta], allow: [{authenticated: true}],
  upstreams: [{url: 'http://10.4.0.1', region: eu-west}, {url: 'http://10.4.0.1', region: us-east}]}
---
{kind: Route, name: tools, hosts: [tools.example.com], identity_providers: [okta], upstreams: [{url: 'http://127.0.0.1:4', region: us-east}],
  mcp: {}, allow: [{groups: [okta/eng], tools: [search]}]}
---
{kind: Route, name: tools, hosts: [tools.example.com], identity_providers: [okta], upstreams: [{url: 'tcp://127.0.0.1:4', region: sa-east}],
  allow: [{groups: [okta/ops]}]}
---
{kind: Route, name: fleet, hosts: ['*.ssh.example.com'], identity_providers: [okta], ssh: {accounts: [deploy]},
  allow: [{groups: [okta/eng], servers: [web-*], accounts: [deploy]}],
  upstreams: [{server: web-1, url: 'ssh://10.0.0.1:22', region: us-east, host_key: HOST_KEY}]}
---
{kind: Route, name: fleet, hosts: ['*.ssh.example.com'], identity_providers: [okta], ssh: {accounts: [deploy]}, allow: [{groups: [okta/ops]}],
  upstreams: [{server: web-1, url: 'ssh://10.0.0.1:22', region: eu-west, host_key: HOST_KEY}]}
