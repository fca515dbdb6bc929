# Every linter of golangci-lint v2.16.0 is on. One that is off, or changed, says
# why beside it. A finding is silenced where it stands, by name and with a
# reason, or not at all.
version: "2"

run:
  build-tags: [e2e, clients] # the tests that start processes are linted too

linters:
  default: all
  disable:
    - containedctx      # a call in flight is a value that carries its deadline
    - depguard          # internal/dev/layers judges imports, and gives the reason
    - err113            # only an error that somebody matches needs a name; errorlint checks how it is matched
    - exhaustruct       # deprecated for exhaustruct_v5
    - exhaustruct_v5    # zero values mean something here, and mean it on purpose
    - funcorder         # a helper stands beneath its caller, exported or not
    - gochecknoglobals  # Go has no constant tables; review sees that nobody writes to one
    - gocyclo           # cyclop counts the same
    - gomodguard        # deprecated for gomodguard_v2
    - ireturn           # engines and transports are handed out as the contract they were tested against
    - maintidx          # a formula over what cyclop, gocognit and funlen measure
    - mnd               # widths and offsets of a format read best as numbers; limits have names by review
    - nlreturn          # blank lines part thoughts, not statements
    - noinlineerr       # an error in its if lives no longer than its check
    - nonamedreturns    # a name tells two results of one type apart; nakedret forbids relying on it
    - paralleltest      # testing/synctest forbids it in bubbles, and pure tests take milliseconds
    - tagalign          # command-line tags hold sentences, which no column holds
    - testpackage       # decisions are tested from inside, where their parts are
    - varnamelen        # a name is as long as its scope is wide
    - wrapcheck         # an error is wrapped where there is something to add, not at every return
    - wsl               # deprecated for wsl_v5
    - wsl_v5            # as nlreturn

  settings:
    cyclop:
      max-complexity: 15 # a decoder or a merge is one flat switch; nested code meets gocognit first
    dupword:
      ignore: [least, most, KEY] # names of bounds: "at most most bytes"; of a key in a command
    embeddedstructfieldcheck:
      empty-line: false # a struct of three fields needs no paragraphs
    errcheck:
      check-type-assertions: true # an unchecked assertion is a panic in waiting
    exhaustive:
      default-signifies-exhaustive: true # a default is a decision about the rest; internal/dev/layers forbids one for item kinds
    forbidigo:
      forbid:
        - pattern: ^(fmt\.Print(|f|ln)|print|println)$
          msg: write to a given io.Writer, or log
        - pattern: ^context\.TODO$
          msg: take a context, or say with context.Background that this is a root
    funlen:
      lines: 60 # a function fits on a screen
      statements: 45 # the same, for dense ones
    gocognit:
      min-complexity: 20 # beyond that the branches no longer fit in a head
    goconst:
      ignore-tests: true # a test reads best with its values in it
    gosec:
      excludes:
        - G104 # errcheck does it
        - G115 # a decoder bounds a number before it converts it, which the rule cannot see
        - G304 # the operator names the files
        - G404 # jitter and simulations need randomness with a seed; secrets take crypto/rand
    govet:
      enable-all: true # the passes that are off by default are off for old code
      disable:
        - fieldalignment # fields stand in the order in which they are explained
        - shadow # err in an inner scope is idiom; nilness and ineffassign find the mistakes
    interfacebloat:
      max: 10 # declared by who uses them; one object is passed once, not as several interfaces
    lll:
      line-length: 140 # beyond any screen; comments wrap at 80 by hand
    nakedret:
      max-func-lines: 0 # a return says what it returns
    nolintlint:
      require-explanation: true # a silenced finding is a claim
      require-specific: true # about one linter
    perfsprint:
      strconcat: false # a format reads better than a chain of pluses
    revive:
      enable-default-rules: true # among them: exported names and packages are documented
      rules: # beyond the default ones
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
        - -ST1000 # revive asks for package comments
        - -ST1020 # revive reads comments on exported functions,
        - -ST1021 # on exported types,
        - -ST1022 # and on exported variables
        - -QF1008 # a written embedded field says whose the promoted one is
    tagliatelle:
      case:
        rules:
          json: snake # as in every JSON that the cluster speaks
          toml: kebab # as the flags

  exclusions:
    warn-unused: true # an exclusion that excludes nothing goes
    rules:
      - path: _test\.go$|/[a-z]+test/
        linters:
          - cyclop    # a test that walks a whole story,
          - dupl      # a table whose rows look alike,
          - funlen    # a table that is long
          - gocognit  # and a model with its loops are all fine to read,
          - gosec     # and nobody attacks a test
          - noctx     # or waits longer for it than the test's own deadline
      - path: _test\.go$|/[a-z]+test/
        linters: [errcheck] # nor is closing what most tests are about
        text: (Close|Shutdown)`? is not checked
      - path: ^internal/redis/
        linters: [goconst] # the table of commands reads best with its values in it
      - path: ^chaos/replay/
        linters: [goconst] # so do the templates of commands
      - path: ^chaos/replay/.*_test
        linters: [contextcheck] # a history that has begun must finish after the workers' context has ended
      - path: ^docs/examples/
        linters: [goconst] # each function of an example can be copied by itself
      - path: ^cmd/starling/internal/cli/|^internal/dev/devcluster/.*_test
        linters: [forbidigo] # printing is what a command does
        text: fmt\.Print
      - path: ^chaos/sim/mutants/ # a tool for developers,
        linters:
          - funlen   # whose table of source edits is long,
          - goconst  # names the same files again and again,
          - lll      # quotes source as it is,
          - gocognit # and walks syntax trees;
          - gosec    # what it runs and reads is this repository

formatters:
  enable:
    - gci # imports in three groups: standard library, third parties, this module
    - gofumpt # gofmt, and no two ways to write the same
  settings:
    gci:
      sections: [standard, default, localmodule]
    gofumpt:
      extra:
        group-params: true # a type once for all the parameters that have it

issues:
  max-issues-per-linter: 0 # show all,
  max-same-issues: 0 # and every repetition
