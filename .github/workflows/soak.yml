name: Soak
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        run: echo "parts=$(make -s soak-parts | jq -cRn '[inputs]')" >>"$GITHUB_OUTPUT"
  soak:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-latest
    # The tests need Debian, and root for network namespaces, cgroups and QEMU.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init --shm-size=2g
    timeout-minutes: 240 # includes building the tools and guests
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: make test-soak
        env:
          PART: ${{ matrix.part }}
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: soak-${{ matrix.part }}
          path: |
            build/*.json
            build/taloslab/**/*.log
            **/testdata/fuzz
