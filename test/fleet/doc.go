// Package fleet simulates many agents against a real server, for tests and benchmarks. Each agent
// speaks the real protocol on its own HTTP/2 connection, keeps its state in memory and runs no
// engine.
package fleet
