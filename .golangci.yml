# A short list: linters that find bugs or hold a rule of CONTRIBUTING.md that a reader would miss. docs/decisions/0001 says why.
# internal/repocheck holds the rules that need no tool: layers, trust boundaries, package comments, init, time.Sleep.
version: "2"

run:
  timeout: 30m # in CI it gets only the processor time that tests leave
  modules-download-mode: readonly

linters:
  default: none
  enable:
    - bodyclose # a response body that stays open
    - durationcheck # a duration multiplied by a duration
    - errcheck # an error that nobody reads
    - errorlint # == and type assertions on errors, %v where %w is meant
    - forbidigo # see settings
    - gosec # see settings
    - govet
    - ineffassign
    - lll # see settings
    - noctx # requests and dials that cannot be cancelled
    - nolintlint # a silenced linter is named and says why
    - revive # exported names have a sentence and do not stutter
    - sloglint # constant messages, snake_case keys, an injected logger
    - staticcheck
    - unused

  settings:
    errcheck:
      # Closing what was only read, or a connection that is given up, can tell nothing that is of use.
      # Files that were written are not in this list: their Close is checked.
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
        - (net/http.ResponseWriter).Write # the client has gone: there is nobody to tell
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
        - G108 # pprof served by accident
        - G110 # decompression without a bound
        - G112 # a server without ReadHeaderTimeout
        - G114 # the same by http.ListenAndServe
        - G301 # directories, files: modes wider than needed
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
      forbidden-keys: [node, region] # each line of a node has them already; another node is a "peer"
    staticcheck:
      checks:
        - all
        - -ST1000 # internal/repocheck asks for package comments
        - -ST1020 # revive asks for comments on exported names
        - -ST1021
        - -ST1022
        - -QF* # suggestions, not defects

  exclusions:
    generated: strict
    rules:
      # A raw string is one piece: help texts, templates, schemas, and what tests read and expect.
      - linters: [lll]
        source: '`'
      - linters: [lll]
        path: _test\.go$|^cmd/iapmesh/|^internal/(dev|testkit)/|^e2e/|^node/(page|login)/|^policy/schema\.go$
      # A test that forgets to close or to read an error fails by itself or loses nothing; weak randomness and wide file modes
      # in a t.TempDir harm nobody.
      - path: _test\.go$|/nodetest/|/storetest/|/buckettest/|^e2e/
        linters: [errcheck, gosec, noctx, bodyclose, forbidigo]
      # A comment on an exported name must exist; how its sentence begins is the writer's.
      - linters: [revive]
        text: should be of the form
      # Deprecated names must keep working, so tests call them.
      - path: _test\.go$
        linters: [staticcheck]
        text: 'SA1019: .*\.(Blocked|Revoked|Update) is deprecated'
      # Methods named by the interfaces of zitadel/oidc.
      - path: ^internal/dev/idp/
        linters: [staticcheck]
        text: ST1003
      # A deferred Close or Remove cleans up once the result is known; whoever writes a file closes it where it can still say so.
      # A fmt.Formatter has nobody to tell.
      - linters: [errcheck]
        source: defer os\.Remove(All)?\(|defer .*\.Close(Now)?\(\)|fmt\.State
      # To listen on an address of this machine does not block.
      - linters: [noctx]
        text: net\.Listen(Packet)? must not be called

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
