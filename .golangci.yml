# Only linters that find bugs, or enforce a CONTRIBUTING.md rule that a reviewer could miss. See docs/decisions/0001.
# testkit/repocheck enforces the rules that need no linter: layers, trust boundaries, package comments, init and
# time.Sleep.
version: "2"

run:
  timeout: 30m # in CI, the linter runs at low priority alongside the tests
  modules-download-mode: readonly

linters:
  default: none
  enable:
    - bodyclose # unclosed response bodies
    - durationcheck # a duration multiplied by a duration
    - errcheck # unchecked errors
    - errorlint # == and type assertions on errors, %v where %w is meant
    - forbidigo # see settings
    - gosec # see settings
    - govet
    - ineffassign
    - lll # see settings
    - noctx # requests and dials that cannot be canceled
    - nolintlint # a nolint directive must name the linter and give a reason
    - revive # exported names must have a doc comment and must not stutter
    - sloglint # constant messages, snake_case keys, an injected logger
    - staticcheck
    - unused

  settings:
    errcheck:
      # An error from closing a read-only resource or an abandoned connection is not actionable. Written files are not
      # in this list, so their Close errors must be checked.
      exclude-functions:
        - (io.Closer).Close
        - (io.ReadCloser).Close
        - (net.Conn).Close
        - (net.Listener).Close
        - (net.PacketConn).Close
        - (*net/http.Server).Close
        - (*net/http/httptest.Server).Close
        - (*crypto/tls.Conn).Close
        - (*google.golang.org/grpc.ClientConn).Close
        - (net/http.ResponseWriter).Write # the client has disconnected, so the error cannot be reported
        - fmt.Fprint # to a terminal or a response
        - fmt.Fprintf
        - fmt.Fprintln
    forbidigo:
      analyze-types: true
      forbid:
        - pattern: ^(fmt\.Print|fmt\.Printf|fmt\.Println|print|println)$
          msg: write to an injected io.Writer or *slog.Logger
        - pattern: ^prometheus\.(MustRegister|Register|DefaultRegisterer|DefaultGatherer)\b
          pkg: ^github\.com/prometheus/client_golang/prometheus$
          msg: take a prometheus.Registerer, so that two instances run in one process
        - pattern: ^http\.(DefaultClient|DefaultServeMux|HandleFunc|Handle)\b
          pkg: ^net/http$
          msg: state of the whole process; build one with its own timeouts
    gosec:
      includes:
        - G102 # listens on all interfaces
        - G108 # pprof exposed by accident
        - G110 # unbounded decompression
        - G112 # a server without ReadHeaderTimeout
        - G114 # http.ListenAndServe, which sets no timeouts
        - G301 # overly broad directory and file permissions
        - G302
        - G306
        - G401 # weak hashes and ciphers
        - G402 # TLS below 1.2, InsecureSkipVerify
        - G403
        - G404 # math/rand where crypto/rand is meant
        - G405
        - G501
        - G502
        - G503
        - G505
    govet:
      enable:
        - nilness
        - unusedwrite
        - waitgroup
    lll:
      line-length: 110
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      rules:
        - name: exported
    sloglint:
      attr-only: false
      no-global: all
      static-msg: true
      key-naming-case: snake
      forbidden-keys: [node, region] # every log line of a node already has these keys; use "peer" for another node
    staticcheck:
      checks:
        - all
        - -ST1000 # testkit/repocheck requires package comments
        - -ST1020 # revive requires comments on exported names
        - -ST1021
        - -ST1022
        - -QF* # suggestions, not defects

  exclusions:
    generated: strict
    rules:
      # Raw strings cannot be wrapped. They hold help texts, templates, schemas and test data.
      - linters: [lll]
        source: '`'
      - linters: [lll]
        path: _test\.go$|^cmd/iapmesh/|^(dev|testkit|e2e)/|^internal/page/|^node/signin/login/|^policy/schema\.go$
      # In tests, a missing Close or an unchecked error either fails the test anyway or is harmless. So are weak
      # randomness and broad file permissions in a t.TempDir.
      - path: _test\.go$|/nodetest/|/storetest/|/buckettest/|^e2e/
        linters: [errcheck, gosec, noctx, bodyclose, forbidigo]
      # Exported names must have a comment, but the comment need not start with the name.
      - linters: [revive]
        text: should be of the form
      # These method names are dictated by the zitadel/oidc interfaces.
      - path: ^dev/idp/
        linters: [staticcheck]
        text: ST1003
      # A deferred Close or Remove only cleans up after the result is known. Code that writes a file closes it
      # explicitly, where it can still return the error. A fmt.Formatter has no way to report errors.
      - linters: [errcheck]
        source: defer os\.Remove(All)?\(|defer .*\.Close(Now)?\(\)|fmt\.State
      # Listening on a local address does not block, so it needs no context.
      - linters: [noctx]
        text: net\.Listen(Packet)? must not be called

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
