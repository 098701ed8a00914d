kind: Settings
name: mesh
issuer: https://auth.sample.test
sign_in_host: auth.sample.test
jwks_max_age: 1s
session: {token: 45m, max: 8h}
group_key_rotation: 240h
ssh_ca_rotation: 8760h
organization: {name: Sample Inc.}
device_url: https://device.sample.test:27442
entrance: sites.sample.test
certificates: [{secret: stored-tls}]
console:
  hosts: [console.localhost]
  command_line: true
  viewers: [service/plan]
  operators: ["email:idp/noah@example.com"]
  owners: [idp/leads]
  port: 27441
  mfa: 8h
  acr: [phr]
  devices: [tablets]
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
---
kind: Route
name: build
hosts: [build.sample.test]
upstreams:
  - url: "ssh://127.0.0.1:27022"
    host_key: "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"
ssh: {accounts: [deploy, root]}
audit: {content: true}
identity_providers: [idp]
allow: [{groups: [idp/eng], accounts: [deploy]}, {groups: [temporary/on-call]}]
---
kind: Route
name: orders
hosts: [orders.sample.test]
upstreams: [{url: "postgres://127.0.0.1:27432", region: eu, plaintext: true}]
postgres: {accounts: {reader: orders, owner: orders}}
identity_providers: [idp]
allow: [{groups: [idp/eng]}]
deny: [{accounts: [owner]}]
---
kind: Route
name: tickets
hosts: [tickets.sample.test]
path: /mcp
icon: T
upstreams: [{url: "$APPLICATION"}]
mcp: {}
identity_providers: [idp]
allow: [{groups: [idp/eng], tools: [search, "get_*"]}]
---
kind: Route
name: cluster
hosts: [cluster.sample.test]
upstreams: [{url: "$APPLICATION", region: eu}]
kubernetes: {}
secret_headers: {Authorization: orders}
identity_providers: [idp]
allow: [{groups: [idp/eng], methods: read}]
---
kind: Route
name: status
hosts: [status.sample.test]
upstreams: [{url: "$APPLICATION"}]
audit: {durable: after_answer}
identity_providers: [idp, corp]
allow: [{authenticated: true}]
---
kind: TemporaryGroup
name: on-call
requesters: [idp/eng]
approvers: [idp/leads]
max: 4h
---
kind: IdentityProvider
name: corp
saml:
  groups_separator: ","
  metadata: |
    <EntityDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata" entityID="https://saml.sample.test">
    <IDPSSODescriptor protocolSupportEnumeration="urn:oasis:names:tc:SAML:2.0:protocol">
    <KeyDescriptor use="signing"><KeyInfo xmlns="http://www.w3.org/2000/09/xmldsig#"><X509Data><X509Certificate>
      MIIDGTCCAgGgAwIBAgIUUybx20ScFvAdHlnhvMvFWy+l1LQwDQYJKoZIhvcNAQEL
      BQAwGzEZMBcGA1UEAwwQc2FtbC5zYW1wbGUudGVzdDAgFw0yNjEyMjYyMTE2NTha
      GA8yMTI2MTIwMjIxMTY1OFowGzEZMBcGA1UEAwwQc2FtbC5zYW1wbGUudGVzdDCC
      ASIwDQYJKoZIhvcNAQEBBQADggEPADCCAQoCggEBANSfLOOtqNrX8qLorz7Sa1pZ
      6vS4wfV14ywdhQ2ypiHFcB2gXLmftHEVxrvJWWionIw0y/vNMB1Jk1QxkGru6HKA
      KrOZTc6+D1LDd4igD4pRo5z6F8MH4D3Ur7fh6T16lhpY6iQzHEDaa3Ywaichk6w/
      18MKa1UAkPdIv+rn6SsOyDDC3OJf2ct9nIp+xs3Fu5MteTjf+NoTjp5gIKN9cIS6
      4WSE9BlvJFjicxvK1Q/G6qXJdc3emJsH7SejxvuPw9RxsQHgpDd6PltnFXLJYuV8
      iRBMuzTyD/YgSoAgT7ZcAg+i9DJBbWreRTNPhLoi+z4JXGKVvNLndBoYAMr6GdMC
      AwEAAaNTMFEwHQYDVR0OBBYEFH1H+jCkivJB9owZ5r7DEvjNpe30MB8GA1UdIwQY
      MBaAFH1H+jCkivJB9owZ5r7DEvjNpe30MA8GA1UdEwEB/wQFMAMBAf8wDQYJKoZI
      hvcNAQELBQADggEBAGjGiTf15egWBc6LSqkEqUKBdOu+jiMxR9Sd04ex9768mLLa
      S0t60/RnzPPpMla4tGONeSQcYyGvhx6pUDVSCJBzZfWynnz8+A9/Jf38/BCDJXdP
      tJUy5dJjumpdZWARkYtNu3ItHKcxtloU1K7fXkjTjJSHRSKfCP1J1r2TfVh0GjTX
      aq5qfKlcRHPNQTcuxhNChv4a9xJUJQuUmOymM28hTSfdwtxvlvrwIZ3TTivHisd/
      jgb3hbyhJDjNqTFudZcjUyhWTlbceN9N4jXUJogLGEnw6Hg+DmFid9Kbc1THD0v+
      lgT/BgLzSVBMMw9eO2EYmcnG6ofeSU4WhfDdoXc=
    </X509Certificate></X509Data></KeyInfo></KeyDescriptor>
    <SingleSignOnService Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-Redirect" Location="https://saml.sample.test/sso"/>
    </IDPSSODescriptor>
    </EntityDescriptor>
---
kind: Route
name: code
hosts: [code.sample.test]
upstreams: [{url: "$APPLICATION"}]
health: passive
rate: 600/m
identity_providers: [idp]
allow: [{groups: [idp/eng], devices: [laptops]}]
---
kind: Route
name: payroll
hosts: [payroll.sample.test]
upstreams: [{url: "$APPLICATION"}]
identity_providers: [idp]
allow: [{groups: [idp/eng], acr: [phr]}]
---
kind: Route
name: fleet
hosts: ["*.fleet.sample.test"]
upstreams:
  - server: web-1
    url: "ssh://127.0.0.1:27023"
    host_key: "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"
  - server: db-1
    url: "ssh://127.0.0.2:27023"
    host_key: "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"
ssh:
  accounts: [deploy]
  personal_accounts: {provider: idp, domain: example.com}
  forward_agent: true
  refuse_sftp: true
audit: {content: true, input: true}
identity_providers: [idp]
allow: [{groups: [idp/eng], servers: [web-*], accounts: [deploy, (own)]}]
---
kind: Route
name: shop
hosts: [shop.sample.test]
upstreams: [{url: "mysql://127.0.0.1:27306", region: eu, plaintext: true}]
mysql: {accounts: {reader: orders, owner: orders}}
identity_providers: [idp]
allow: [{groups: [idp/eng], accounts: [reader]}, {groups: [temporary/dba]}]
---
kind: Route
name: notes
hosts: [notes.sample.test]
upstreams: [{url: "$APPLICATION"}]
mcp: {at_root: true}
identity_providers: [idp]
allow: [{groups: [idp/eng], tools: [search]}]
---
kind: Route
name: staging
hosts: [staging.sample.test]
upstreams: [{url: "https://127.0.0.1:27343", region: eu}]
kubernetes: {proxy_token: staging}
identity_providers: [idp]
allow: [{groups: [idp/eng]}]
---
kind: TemporaryGroup
name: dba
requesters: [idp/eng]
approvers: [idp/leads]
approvals: 2
max: 4h
webhook: {secret: chat}
---
kind: Route
name: files
hosts: [files.sample.test]
upstreams: [{url: "$APPLICATION"}]
allow_paths: [encoded_percent, non_utf8]
identity_providers: [idp]
allow: [{groups: [idp/eng]}]
---
kind: Route
name: ledger
hosts: [ledger.sample.test]
upstreams: [{url: "postgres://127.0.0.1:27433", region: eu, verify: ca, ca: $CA}]
postgres: {accounts: {reader: orders}}
idle_timeout: 20m
identity_providers: [idp]
allow: [{groups: [idp/eng]}]
---
kind: Route
name: assistant
hosts: [assistant.sample.test]
upstreams: [{url: "$APPLICATION"}]
mcp: {}
identity_providers: [idp]
allow: [{groups: [idp/eng], tools: [search]}]
---
kind: Route
name: preview
hosts: [preview.sample.test]
answer: {status: 200}
identity_providers: [idp]
allow: [{authenticated: true}]
---
kind: IdentityProvider
name: dex
preset: dex
mfa_acr: [gold]
username: {claim: preferred_username}
oidc: {issuer: "https://127.0.0.1:27356", client_id: mesh, client_secret: {secret: client}}
---
kind: Route
name: charts
hosts: [charts.sample.test]
upstreams: [{url: "http://127.0.0.2:27300"}]
assertion: {headers: [X-Caller]}
identity_providers: [dex]
allow: [{authenticated: true}]
---
kind: Route
name: archive
hosts: [archive.sample.test]
upstreams: [{url: "http://127.0.0.3:27301"}]
request_headers: {X-Caller: mesh}
identity_providers: [idp]
allow: [{groups: [idp/eng]}]
---
kind: Zone
name: team
editors:
  groups: [service/team-ci]
  hosts: ["*.team.sample.test"]
  upstreams: [{region: eu, to: [127.0.4.0/24]}]
  identity_providers: [idp]
  max_routes: 5
---
kind: Route
name: forge
hosts: [forge.sample.test]
upstreams: [{url: "http://127.0.0.5:27303"}]
assertion: {bare_groups: true}
identity_providers: [dex]
allow: [{groups: [dex/eng]}]
---
# Release 0.8 accepted the following routes, and later releases refuse to create them.
kind: Route
name: kiosk
hosts: [kiosk.sample.test]
upstreams:
  - url: "ssh://127.0.0.1:27024"
    host_key: "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"
ssh: {accounts: [guest]}
allow: [{anyone: true}]
---
kind: Route
name: metrics
hosts: [metrics.sample.test]
upstreams: [{url: "http://127.0.0.6:27304"}]
request_headers: {Authorization: "Bearer the-token-of-the-sample"}
identity_providers: [idp]
allow: [{groups: [idp/eng]}, {groups: [idp/eng], paths: [/admin/], mfa: 15m}]
deny: [{groups: ["idp/contractors-*"]}]
