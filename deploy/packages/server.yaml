# Settings of the server, keyed by flag name. See "freehold server --help".
# Every user can read this file. Put secrets in server.env.
data: /var/lib/freehold/server
listen: ":8080"
