// Package bento is the engine that runs Benthos pipelines. Each runs in its own process (see
// [Host]), which isolates crashes and leaks and allows resource limits.
//
// It provides the components of the MIT-licensed Benthos core, plus nats_jetstream and postgres. A
// message is acknowledged only after the output accepts it, so delivery is at least once if the
// source redelivers: a broker does, a file is reread from the start, and an HTTP client must retry.
package bento
