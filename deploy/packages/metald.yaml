# Settings of metald, keyed by flag name. See "metald serve --help".
log-level: info
