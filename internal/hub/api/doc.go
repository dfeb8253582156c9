// Package api serves the Hub's operator API: nodes, streams, operations and config versions.
package api
