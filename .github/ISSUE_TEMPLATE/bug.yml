name: Bug report
description: Something does not work as documented. For a vulnerability, see SECURITY.md instead.
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Say whether a workload lost data or became unreachable.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: The commands and manifests. Does it also happen in `freehold dev`?
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Versions
      description: The output of `freehold version`, the operating system, and SQLite or PostgreSQL.
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Status and logs
      description: Attach the archive from `freehold support-bundle`, after you have looked through it, and name the affected object.
