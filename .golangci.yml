# All linters of golangci-lint v2.16.0 are enabled, except those listed below.
# Each exception and setting has a comment that gives the reason. To suppress a
# single finding, add a nolint comment that names the linter and the reason.
version: "2"

run:
  build-tags: [e2e, clients] # also lint the tests that start processes

linters:
  default: all
  disable:
    - containedctx      # a struct that represents a running request holds its context
    - depguard          # internal/dev/layers checks imports
    - err113            # only errors that callers test for need a variable
    - exhaustruct       # deprecated, and replaced by exhaustruct_v5
    - exhaustruct_v5    # struct literals leave out fields whose zero value is the default
    - funcorder         # a helper follows its caller, whether or not it is exported
    - gochecknoglobals  # lookup tables must be variables, because Go has no constant maps or slices
    - gocyclo           # cyclop measures the same complexity
    - gomodguard        # deprecated, and replaced by gomodguard_v2
    - ireturn           # constructors of storage engines and transports return interfaces
    - maintidx          # cyclop, gocognit and funlen already limit complexity and length
    - mnd               # field widths and offsets in binary formats are clearer as numbers
    - nlreturn          # it requires a blank line before every return
    - noinlineerr       # "if err := f(); err != nil" keeps the scope of err small
    - nonamedreturns    # names document results of the same type; nakedret forbids bare returns
    - paralleltest      # testing/synctest forbids t.Parallel, and most other tests are too fast to need it
    - tagalign          # the tags of command-line flags contain help texts, which are too long to align
    - testpackage       # many tests need unexported names
    - varnamelen        # short names suit short scopes
    - wrapcheck         # wrap an error only where that adds information
    - wsl               # deprecated, and replaced by wsl_v5
    - wsl_v5            # it requires blank lines between most statements

  settings:
    cyclop:
      max-complexity: 15 # allows the flat switch of a decoder; gocognit limits nesting
    dupword:
      ignore: [least, most, KEY] # parameter names, as in "at most most bytes", and a placeholder in help texts
    embeddedstructfieldcheck:
      empty-line: false # small structs need no blank line after their embedded fields
    errcheck:
      check-type-assertions: true # an unchecked type assertion can panic
    exhaustive:
      default-signifies-exhaustive: true # internal/dev/layers forbids a default case in switches on item kinds
    forbidigo:
      forbid:
        - pattern: ^(fmt\.Print(|f|ln)|print|println)$
          msg: write to a given io.Writer, or log
        - pattern: ^context\.TODO$
          msg: accept a context as a parameter, or use context.Background at the top level
    funlen:
      lines: 60 # a function should fit on a screen
      statements: 45 # also limits functions with several statements per line
    gocognit:
      min-complexity: 20 # functions with more nested branches are hard to follow
    goconst:
      ignore-tests: true # tests are clearer with literal values
    gosec:
      excludes:
        - G104 # unhandled errors: errcheck reports them
        - G115 # integer conversions: the rule cannot see that decoders check the range first
        - G304 # file paths from variables: the operator chooses the paths
        - G404 # math/rand: jitter and simulations need seeds; secrets use crypto/rand
    govet:
      enable-all: true # includes the analyzers that go vet does not run by default
      disable:
        - fieldalignment # fields are ordered for the reader, not by size
        - shadow # shadowing err is idiomatic; nilness and ineffassign find the real mistakes
    interfacebloat:
      max: 10 # a consumer declares one interface for each object that it uses
    lll:
      line-length: 140 # the same limit as for prose
    modernize:
      disable: [embedlit] # naming an embedded struct in a literal shows where its fields belong
    nakedret:
      max-func-lines: 0 # forbids bare returns in all functions
    nolintlint:
      require-explanation: true # a nolint comment must give a reason
      require-specific: true # and must name the linter
    perfsprint:
      strconcat: false # fmt.Sprintf is often clearer than concatenation
    revive:
      enable-default-rules: true # these require comments on exported names and packages
      rules: # in addition to the default rules
        - name: atomic
        - name: constant-logical-expr
        - name: datarace
        - name: early-return
        - name: forbidden-call-in-wg-go
        - name: identical-branches
        - name: identical-ifelseif-conditions
        - name: identical-switch-conditions
        - name: range-val-address
        - name: string-of-int
        - name: struct-tag
        - name: time-equal
        - name: unconditional-recursion
        - name: unnecessary-stmt
        - name: unreachable-code
        - name: use-waitgroup-go
        - name: useless-break
        - name: waitgroup-by-value
    staticcheck:
      checks:
        - all
        - -ST1000 # package comments: revive checks them
        - -ST1020 # comments on exported functions: revive checks them
        - -ST1021 # comments on exported types: revive checks them
        - -ST1022 # comments on exported variables: revive checks them
        - -QF1008 # naming an embedded field in a selector shows where the member comes from
    tagliatelle:
      case:
        rules:
          json: snake # the style of all JSON in the API
          toml: kebab # the same style as command-line flags

  exclusions:
    warn-unused: true # reports exclusions that are no longer needed
    rules:
      - path: _test\.go$|/[a-z]+test/
        linters:
          - cyclop    # a test may check a long scenario
          - dupl      # the rows of a test table look alike
          - funlen    # test tables are long
          - gocognit  # model-based tests have nested loops
          - gosec     # tests handle no untrusted input
          - noctx     # the timeout of go test limits every call
      - path: _test\.go$|/[a-z]+test/
        linters: [errcheck] # tests may ignore errors during cleanup
        text: (Close|Shutdown)`? is not checked
      - path: _test\.go$
        linters: [errchkjson] # a fake server that cannot encode its reply fails the test at the client
      - path: ^internal/redis/
        linters: [goconst] # the table of commands is clearer with literal values
      - path: ^chaos/replay/
        linters: [goconst] # the templates of commands are clearer with literal values
      - path: ^chaos/replay/.*_test
        linters: [contextcheck] # a history that has begun must finish after the workers' context has ended
      - path: ^docs/examples/
        linters: [goconst] # each function of an example can be copied by itself
      - path: ^cmd/starling/internal/cli/|^internal/dev/devcluster/.*_test
        linters: [forbidigo] # commands print their results
        text: fmt\.Print
      - path: ^chaos/sim/mutants/ # a tool for developers
        linters:
          - funlen   # its tables of source edits are long
          - goconst  # the tables repeat file names
          - lll      # the tables quote source lines without wrapping them
          - gocognit # it walks syntax trees
          - gosec    # it reads and runs only this repository

formatters:
  enable:
    - gci # imports in three groups: standard library, third parties, this module
    - gofumpt # a stricter gofmt
  settings:
    gci:
      sections: [standard, default, localmodule]
    gofumpt:
      extra:
        group-params: true # writes "a, b int" instead of "a int, b int"

issues:
  max-issues-per-linter: 0 # no limit
  max-same-issues: 0 # no limit
