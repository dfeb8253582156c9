// Package preflight defines the report of "metald check", which "freehold init" reads as JSON.
package preflight

import (
	"errors"
	"slices"

	"freehold.dev/freehold/internal/metal/membership"
)

// Status is the outcome of one check.
type Status string

// Statuses.
const (
	OK   Status = "ok"
	Warn Status = "warn" // VMs can run, with a fallback
	Fail Status = "fail" // VMs cannot run
)

// The names of the checks that programs act on.
const (
	KVM         = "KVM"
	Credentials = "credentials"
)

// Result is the result of one check.
type Result struct {
	Name   string `json:"name"`
	Status Status `json:"status"`
	Detail string `json:"detail"`
}

// Report says whether a host can run VMs.
type Report struct {
	Results []Result `json:"results"`
	// Membership is set if the host has joined a server.
	Membership *membership.Membership `json:"membership,omitempty"`
}

// Failed reports whether the named check has failed.
func (r Report) Failed(name string) bool {
	return slices.ContainsFunc(r.Results, func(result Result) bool { return result.Name == name && result.Status == Fail })
}

// Err returns an error if any check has failed.
func (r Report) Err() error {
	if slices.ContainsFunc(r.Results, func(result Result) bool { return result.Status == Fail }) {
		return errors.New("this host cannot run VMs: fix the failed checks")
	}
	return nil
}
