// Package skew decides which versions of Freehold's programs may work together. The section "Version
// skew" of docs/how-to/install.md documents the policy.
package skew

import (
	"fmt"
	"regexp"
	"strconv"
)

// Policy says how far the version of a program may be from the server's. The major versions must be
// equal, and patch versions never matter.
type Policy struct {
	program string
	// behind and ahead are numbers of minor versions.
	behind, ahead int
}

// The policies of the programs that work with a server.
var (
	// Host lets metald be ahead, because hosts are upgraded first if tenants run on their VMs.
	Host = Policy{program: "metald", behind: 1, ahead: 1}
	// Node requires the server to be upgraded first.
	Node = Policy{program: "freehold-agent", behind: 1}
	// Replica compares a replica with the leader, which may be the older or the newer one during an upgrade.
	Replica = Policy{program: "freehold", behind: 1, ahead: 1}
)

// Check returns an error that names the remedy if a server does not support version. It accepts any
// combination with a development build whose version does not name a release.
func (p Policy) Check(server, version string) error {
	ours, serverKnown := parse(server)
	theirs, known := parse(version)
	if !serverKnown || !known {
		return nil
	}
	sameMajor := theirs.major == ours.major
	tooOld := theirs.major < ours.major || (sameMajor && theirs.minor < ours.minor-p.behind)
	tooNew := theirs.major > ours.major || (sameMajor && theirs.minor > ours.minor+p.ahead)
	switch {
	case tooOld:
		return fmt.Errorf("%s %.64s is too old for the server's version, %s; upgrade it to %s", p.program, version, server, ours)
	case tooNew:
		return fmt.Errorf("%s %.64s is too new for the server's version, %s; upgrade the server to %s", p.program, version, server, theirs)
	}
	return nil
}

// release is a series of versions that differ only in their patch version.
type release struct{ major, minor int }

func (r release) String() string { return fmt.Sprintf("v%d.%d", r.major, r.minor) }

// versionPattern also matches prereleases, and what "git describe" prints for the commits after a release.
var versionPattern = regexp.MustCompile(`^v?(\d{1,6})\.(\d{1,6})\.\d+($|[-+~])`)

// parse returns the release of a version. Build tools use v0.0.0 for a commit that follows no release.
func parse(version string) (r release, ok bool) {
	match := versionPattern.FindStringSubmatch(version)
	if match == nil {
		return release{}, false
	}
	r.major, _ = strconv.Atoi(match[1]) // the pattern admits only small numbers
	r.minor, _ = strconv.Atoi(match[2])
	return r, r != release{}
}
