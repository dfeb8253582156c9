name: CI
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  test:
    runs-on: ubuntu-latest
    # The tests need Debian, and root for network namespaces, cgroups and QEMU.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init --shm-size=2g
    timeout-minutes: 180 # A release also runs soak parts.
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: .ci/run
      - run: make test-soak PART='packaging server-faults tenant-faults tenant-scenarios upgrade'
        if: github.ref_type == 'tag'
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: test-output
          path: build/*.json
