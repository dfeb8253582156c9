version: 2
updates:
  # The other modules in tools/ are updated by hand, together with the versions in tools/need.sh.
  - package-ecosystem: gomod
    directories: [/, /tools/dist, /tools/gotestsum, /tools/kfake, /tools/versitygw]
    schedule: { interval: weekly }
    commit-message: { prefix: deps }
    groups:
      go: { update-types: [minor, patch] }
  - package-ecosystem: npm
    directory: /internal/web
    schedule: { interval: monthly }
    commit-message: { prefix: web }
    ignore:
      - { dependency-name: typescript, update-types: ["version-update:semver-major"] }
    groups:
      console: { update-types: [minor, patch] }
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule: { interval: monthly }
    commit-message: { prefix: ci }
    groups:
      actions: { patterns: ["*"] }
