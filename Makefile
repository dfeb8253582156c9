# make build             build every binary into bin/
# make dist              build archives, packages and an image into build/dist; PLATFORMS= selects some
# make demo              create a tenant on simulated machines, use it, and delete it
# make demo-region       run VMs and a tenant on two hosts, and drain one; FAILOVER=1 shows a host dying instead; needs root
# make dev               run a sandbox server until Ctrl-C
# make test              lint, hermetic tests and smoke tests; needs no root; RACE=1 adds the race detector
# make test-integration  tests with real components
# make test-soak         chaos, slow guests, long random walks and fuzzing; PART= selects some
# make soak-parts        list the parts of test-soak
# make test-talos        the parts of test-soak that run real Talos in QEMU
# make generate          update the generated files
# make bench             benchmarks, as ratios to a baseline from the same run, and a table of the targets
#
# PKG= and RUN= select tests in every tier. See CONTRIBUTING.md.

SHELL      := /bin/sh
VERSION    ?= $(shell git describe --tags --always --dirty 2>/dev/null || echo unknown)
GO_LDFLAGS := -s -w -X main.version=$(VERSION)
BINARIES   := $(addprefix bin/,freehold freehold-agent freehold-csi metald metald-launch talosim terraform-provider-atlas terraform-provider-talos)
TOOLS      := tofu kubectl talosctl postgres versitygw mosquitto redis kfake openstack ceph-tools
PART       ?= $(shell tools/test.sh --parts)
PLATFORMS  ?= linux/amd64 linux/arm64 darwin/amd64 darwin/arm64 windows/amd64
DIST       ?= build/dist

# The binaries, the tests, the linter and the tools share compiled packages only if they use the same
# settings. -trimpath also shares them between clones. The linker would discard the debug information.
export CGO_ENABLED ?= 0
override GOFLAGS := -trimpath -buildvcs=false -gcflags=all=-dwarf=false $(or $(GOFLAGS),$(shell go env GOFLAGS 2>/dev/null))
export GOFLAGS

# Keep make from expanding the $ in a regular expression.
override RUN := $(value RUN)
export RUN

# The binaries are phony because the go command tracks their dependencies.
.PHONY: build dist demo demo-region dev test test-integration test-soak soak-parts test-talos lint lint-scripts vuln generate bench clean guest $(TOOLS) $(BINARIES)

build: $(BINARIES)

$(BINARIES): bin/%:
	@tools/build.sh $@ ./cmd/$* -ldflags '$(GO_LDFLAGS)' -o $@

dist:
	@VERSION='$(VERSION)' GO_LDFLAGS='$(GO_LDFLAGS)' tools/dist.sh '$(DIST)' $(PLATFORMS)

$(TOOLS):
	@tools/need.sh $@ >/dev/null

# The guest images that VM tests and the sandbox boot. They are cached; build/ links to them.
guest:
	@mkdir -p build && for name in guest talosim-guest; do dir=$$(tools/need.sh $$name) && ln -sfn "$$dir" build/$$name || exit; done

demo-region: bin/freehold bin/metald bin/metald-launch guest $(if $(FAILOVER),ceph-tools)
	@tofu=$$(tools/need.sh tofu) && FREEHOLD_TOFU=$$tofu exec bin/freehold demo --region $(if $(FAILOVER),--failover)

demo dev: bin/freehold
	@tofu=$$(tools/need.sh tofu) && echo "==> Using $$tofu" >&2 && FREEHOLD_TOFU=$$tofu exec bin/freehold $@

# Each generated file has a hermetic test that fails when the file is out of date.
test: bin/freehold $(if $(PKG)$(RUN),,lint)
	@tools/test.sh fast

test-integration: build $(if $(PKG)$(RUN),,lint-scripts vuln)
	@tools/test.sh integration

test-soak: build
	@tools/test.sh $(PART)

soak-parts:
	@tools/test.sh --parts

test-talos: bin/freehold bin/freehold-csi bin/metald bin/metald-launch
	@tools/test.sh talos-local-volumes talos-machines talos-vms

# The linter includes gofmt and go vet, and reads the tests of all tiers.
lint:
	@linter=$$(tools/need.sh golangci-lint) && echo '==> Linting (the first run also analyzes all dependencies, which takes minutes)' && \
		GOGC=400 GOMEMLIMIT=4GiB "$$linter" run --allow-parallel-runners

lint-scripts:
	@shellcheck=$$(tools/need.sh shellcheck) && actionlint=$$(tools/need.sh actionlint) && \
		echo '==> Linting shell scripts and workflows' && \
		"$$shellcheck" $$(git grep --untracked -lE '^#! ?/.*[/ ](ba)?sh$$' -- ':!*.md' ':!*.go') && \
		"$$actionlint" -shellcheck "$$shellcheck"

vuln:
	@tools/vuln.sh

generate:
	@go generate ./...

# Without micromamba there is no Kubernetes to compare with. A failed benchmark shows as "not measured".
bench: build tofu postgres guest ceph-tools
	@FREEHOLD_BIN="$(CURDIR)/bin" FREEHOLD_TOFU=$$(tools/need.sh tofu) FREEHOLD_GUEST=$$(tools/need.sh guest) \
		FREEHOLD_KUBERNETES=$$(tools/need.sh kubernetes) FREEHOLD_NATS_LISTEN=127.0.0.1:0 \
		go test -tags integration -vet=off -p 1 -timeout 1h -run '^$$' -bench "$${RUN:-.}" -benchtime 1x ./bench/... ./test/metal | tee build/bench.txt
	@go run ./bench/report <build/bench.txt

clean:
	rm -rf bin build
