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
        # Each rule lists the packages of this module that a layer may import.
        api:
          files: ["${base-path}/api/**", "!$test"]
          list-mode: lax
          deny: &module
            - pkg: freehold.dev/freehold
              desc: see "Dependencies" in docs/explanation/architecture.md
          allow:
            - freehold.dev/freehold/api
        client:
          files: ["${base-path}/client/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/client
        cli:
          files: ["**/internal/cli/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/client
            - freehold.dev/freehold/internal/cli
            - freehold.dev/freehold/internal/kernel/fspath
            - freehold.dev/freehold/internal/kernel/spelling
        kernel:
          files: ["**/internal/kernel/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api/meta
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/testkit
        identity:
          files: ["**/internal/identity/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/testkit
            - freehold.dev/freehold/internal/identity
        cloud:
          files: ["**/internal/cloud/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/testkit
            - freehold.dev/freehold/internal/cloud
        hub:
          files: ["**/internal/hub/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/testkit
            - freehold.dev/freehold/internal/hub
        atlas:
          files: ["**/internal/atlas/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/client/metal
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/testkit
            - freehold.dev/freehold/internal/atlas
            - freehold.dev/freehold/deploy/systemd
        metal:
          files: ["**/internal/metal/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/client/metal
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/testkit
            - freehold.dev/freehold/internal/metal
        notify:
          files: ["**/internal/notify/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/notify
        agent:
          files: ["**/internal/agent/**", "!$test"]
          list-mode: lax
          deny: *module
          allow:
            - freehold.dev/freehold/api
            - freehold.dev/freehold/internal/kernel
            - freehold.dev/freehold/internal/testkit
            - freehold.dev/freehold/client/agent
            - freehold.dev/freehold/internal/agent
        domain-logic:
          files: ["**/internal/hub/*.go", "**/internal/metal/vm/*.go", "**/internal/metal/image/*.go", "**/internal/metal/network/*.go", "!$test"]
          deny:
            - {pkg: net/http, desc: domain logic does no I/O}
            - {pkg: os, desc: domain logic does no I/O}
    forbidigo:
      forbid:
        - pattern: ^time\.Sleep$
          msg: wait on a condition with a deadline
        - pattern: ^synctest\.Test$
          msg: use bubble.Test, which avoids a crash in the race detector
        - pattern: ^filepath\.(Abs|Glob)$
          msg: use fspath, which handles symbolic links and pattern characters
        - pattern: ^fmt\.Print(|f|ln)$
          msg: write to an injected writer, or log with slog
    misspell:
      locale: US
      # The name of an MQTT broker.
      ignore-rules: [mosquitto]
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
      # "Problem" is the term of RFC 9457.
      - path: internal/kernel/rest/problem\.go
        linters: [errname]
      - path: (_test\.go$|test/|testkit/|^tools/)
        linters: [forbidigo]
        text: use fspath
      # Examples use fmt.Println and log.Fatal, like those of the standard library.
      - path: ^client/.*example.*_test\.go$
        linters: [depguard, forbidigo]
      # Their replacements exist only since Talos 1.13.
      - path: internal/(talosim|cloud/talos/machineapi)/
        linters: [staticcheck]
        text: "SA1019: .*(Upgrade|Image(List|Pull))"
      # The keys of VM backups must work with the age command of current distributions.
      - linters: [staticcheck]
        text: "SA1019: .*age.GenerateX25519Identity"
      # Charts still set it.
      - linters: [staticcheck]
        text: "SA1019: .*LoadBalancerIP "
      - path: _test\.go
        linters: [noctx, errcheck, bodyclose, usestdlibvars]
formatters:
  enable: [gofmt]
