version: "2"
run:
  build-tags: [integration, soak]
linters:
  default: none
  enable:
    - bodyclose
    - copyloopvar
    - depguard
    - durationcheck
    - errcheck
    - errname
    - errorlint
    - fatcontext
    - forbidigo
    - govet
    - ineffassign
    - misspell
    - nilerr
    - noctx
    - revive
    - sloglint
    - staticcheck
    - unconvert
    - unused
    - usestdlibvars
    - wastedassign
  settings:
    depguard:
      rules:
        logging:
          files: [$all]
          deny:
            - pkg: log$
              desc: log with an injected slog.Logger
        kernel-imports-no-plane:
          files: ["**/internal/kernel/**"]
          deny:
            - pkg: freehold.dev/freehold/internal/cloud
              desc: the kernel imports no plane
            - pkg: freehold.dev/freehold/internal/hub
              desc: the kernel imports no plane
            - pkg: freehold.dev/freehold/internal/metal
              desc: the kernel imports no plane
            - pkg: freehold.dev/freehold/internal/atlas
              desc: the kernel imports no plane
            - pkg: freehold.dev/freehold/internal/identity
              desc: the kernel knows no users
            - pkg: freehold.dev/freehold/client
              desc: the kernel is no client
        cloud-imports-no-other-plane:
          files: ["**/internal/cloud/**"]
          deny:
            - pkg: freehold.dev/freehold/internal/hub
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/metal
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/atlas
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/agent
              desc: planes meet in the kernel, in client and in cmd
        hub-imports-no-other-plane:
          files: ["**/internal/hub/**"]
          deny:
            - pkg: freehold.dev/freehold/internal/cloud
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/metal
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/atlas
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/agent
              desc: the agent is another process; they share client/agentapi
        agent-imports-no-plane:
          files: ["**/internal/agent/**", "!**/*_test.go"]
          deny:
            - pkg: freehold.dev/freehold/internal/cloud
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/metal
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/atlas
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/identity
              desc: the agent knows no users
            - pkg: freehold.dev/freehold/internal/hub/
              desc: the agent knows the hub's nouns and protocol, not its insides
        metal-imports-no-other-plane:
          files: ["**/internal/metal/**"]
          deny:
            - pkg: freehold.dev/freehold/internal/cloud
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/hub
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/atlas
              desc: planes meet in the kernel, in client and in cmd
            - pkg: freehold.dev/freehold/internal/agent
              desc: the agent is another process
            - pkg: freehold.dev/freehold/internal/identity
              desc: a host knows certificates, no users
            - pkg: freehold.dev/freehold/client
              desc: a host is called, it does not call
        metal-nouns-do-no-io:
          files: ["**/internal/metal/vm/*.go", "**/internal/metal/image/*.go", "**/internal/metal/network/*.go", "!**/*_test.go"]
          deny:
            - pkg: net/http
              desc: the nouns are pure
            - pkg: os
              desc: the nouns are pure
        hub-nouns-do-no-io:
          files: ["**/internal/hub/*.go", "!**/*_test.go"]
          deny:
            - pkg: net/http
              desc: package hub is pure
            - pkg: os
              desc: package hub is pure
        simulator-stays-out-of-the-plane:
          files: ["**/internal/cloud/**", "**/internal/kernel/**", "!**/*_test.go"]
          deny:
            - pkg: freehold.dev/freehold/internal/talosim
              desc: only dev, tests and cmd/talosim know the simulator
    forbidigo:
      forbid:
        - pattern: ^time\.Sleep$
          msg: wait on a condition with a deadline
        - pattern: ^synctest\.Test$
          msg: use bubble.Test, which avoids a crash in the race detector
        - pattern: ^fmt\.Print(|f|ln)$
          msg: write to an injected writer, or log with slog
    revive:
      rules:
        - name: exported
        - name: package-comments
        - name: context-as-argument
        - name: error-return
        - name: error-strings
        - name: error-naming
        - name: var-naming
        - name: receiver-naming
        - name: unreachable-code
        - name: increment-decrement
        - name: indent-error-flow
    staticcheck:
      checks: [all, -QF*, -ST1000]
    sloglint:
      no-global: all
  exclusions:
    generated: strict
    presets: [std-error-handling]
    rules:
      # A Problem is what an answer to a request calls it (RFC 9457).
      - path: internal/kernel/rest/problem\.go
        linters: [errname]
      - path: _test\.go
        linters: [noctx, errcheck, bodyclose, usestdlibvars]
formatters:
  enable: [gofmt]
