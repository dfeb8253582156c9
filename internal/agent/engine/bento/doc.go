// Package bento is the engine that runs Bento pipelines, under the engine name "benthos". Each runs
// in its own process (see [Host]), which isolates crashes and leaks and allows resource limits.
//
// components.go selects the components. A message is acknowledged only after the output accepts it,
// so delivery is at least once if the source redelivers: a broker does, a file is reread from the
// start, and an HTTP client must retry.
//
// Bento substitutes variables in the text of a config. This package instead substitutes them in the
// parsed config, guided by Bento's schema, so that a value cannot change the config's structure.
package bento
