name: Set up
description: Installs Go, Node.js and micromamba, and restores the caches. make installs the rest.
runs:
  using: composite
  steps:
    - name: Trust the checkout, which another user owns
      run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - uses: actions/setup-go@v6
      with:
        go-version-file: go.mod
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # All jobs share one cache, because the repository's quota has no room for one per soak part.
    - uses: actions/cache@v5
      with:
        path: |
          ~/.cache/freehold
          ~/.cache/go-build
          ~/.cache/golangci-lint
        key: build-${{ hashFiles('go.sum', 'tools/**') }}
