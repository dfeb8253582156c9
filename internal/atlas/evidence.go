package atlas

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// HostEntry is what a server knew about a host at one time.
type HostEntry struct {
	// RegisteredAt and Generation order the entries of one name.
	RegisteredAt time.Time `json:"registeredAt,omitzero"`
	Generation   int64     `json:"generation,omitempty"`
	// LastPlacedAt reveals VMs that the database lacks, even while their host is down.
	LastPlacedAt time.Time        `json:"lastPlacedAt,omitzero"`
	Spec         atlasv1.HostSpec `json:"spec,omitzero"`
	API          netip.AddrPort   `json:"api"`
	Fingerprint  string           `json:"fingerprint"`
	// Registration and Labels are set only in the entry that the host itself keeps.
	Registration atlasv1.Registration `json:"registration,omitzero"`
	Labels       map[string]string    `json:"labels,omitempty"`
}

// Compare returns a negative number if e is earlier than other, and a positive one if it is later.
func (e *HostEntry) Compare(other *HostEntry) int {
	return cmp.Or(e.RegisteredAt.Compare(other.RegisteredAt), cmp.Compare(e.Generation, other.Generation))
}

// Evidence is what hosts have revealed about one host that the database does not have, as after a
// restore from a backup. It is named after that host, and is not served by the API.
type Evidence = store.Resource[struct{}, EvidenceStatus]

// EvidenceStatus is the content of [Evidence].
type EvidenceStatus struct {
	// Entry is the latest entry that this installation has signed, if it is later than the database.
	Entry *HostEntry `json:"entry,omitempty"`
	// Announced is set if the host has presented a certificate from a join that the database lacks.
	Announced *HostEntry `json:"announced,omitempty"`
	// RemovedAt is set if the database has the host, but this installation has signed its removal.
	RemovedAt time.Time `json:"removedAt,omitzero"`
	// Foreign is set if a host has this one as a peer, but this installation did not configure that.
	Foreign *ForeignPeer `json:"foreign,omitempty"`
	// Unverified is set if only a record that cannot be verified contradicts the stored host.
	Unverified *UnverifiedChange `json:"unverified,omitempty"`
	// Generation is that of the stored host when the evidence was found.
	Generation int64 `json:"generation,omitempty"`

	// Outdated is set if the database has lost the placement of a VM on the host, which has not reported since.
	Outdated bool `json:"outdated,omitempty"`
	// Detached is set while the server does not get the host's regular reports. VMs is then the list
	// that it last read from the host, if Listed is set.
	Detached bool                `json:"detached,omitempty"`
	Listed   bool                `json:"listed,omitempty"`
	VMs      []atlasv1.UnknownVM `json:"vms,omitempty"`
}

// ForeignPeer is a mesh peer that only the word of another host vouches for.
type ForeignPeer struct {
	Reporter      string `json:"reporter"`
	MeshPublicKey string `json:"meshPublicKey"`
	// RegisteredAt is when the peer joined according to a record that cannot be verified, if there is one.
	RegisteredAt time.Time `json:"registeredAt,omitzero"`
}

// UnverifiedChange is what a record that the current root key has not signed says about a stored host. An intruder may
// have written it, so it only makes the server wait for the operator. It is never signed or sent to another host.
type UnverifiedChange struct {
	Reporter string `json:"reporter"`
	// Either Entry or RemovedAt is set. The fields mean the same as in [EvidenceStatus].
	Entry      *HostEntry `json:"entry,omitempty"`
	RemovedAt  time.Time  `json:"removedAt,omitzero"`
	Generation int64      `json:"generation,omitempty"`
}

// Open reports whether the evidence is yet to be resolved. Resolved evidence is kept until the host has
// reported its VMs.
func (e *EvidenceStatus) Open() bool {
	return e.Entry != nil || e.Announced != nil || e.Foreign != nil || e.Unverified != nil || !e.RemovedAt.IsZero()
}

// HostEvidence is the stored kind of [Evidence]. [ByAddress] indexes it like [Hosts].
var HostEvidence = store.Type[struct{}, EvidenceStatus]{
	Kind: store.Kind{Name: "hostevidence", Indexes: indexes{ByAddress: evidenceAddresses}},
}

func evidenceAddresses(o *store.Object) []string {
	var status EvidenceStatus
	_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
	values := vmAddresses(status.VMs)
	if entry := cmp.Or(status.Entry, status.Announced); entry != nil {
		values = append(values, entry.API.Addr().String())
	}
	return values
}

// HostReference returns the reference by which the difference of a host is known.
func HostReference(name string) meta.ObjectReference {
	return meta.ObjectReference{Kind: "Host", Name: name}
}

// Disputed reports whether the stored state of the named host may be out of date. The server must not
// move VMs to or from such a host on its own.
func Disputed(r store.Reader, name string) (bool, error) {
	e, err := Lookup(r, HostEvidence, name)
	return e != nil && e.Status.Open(), err
}

// Unaccounted describes a host that does not report to the server and that may have the VM with the given
// [MetalID], together with the remedy. If id is empty, it describes one whose VMs are not known at all.
// It returns "" if there is no such host.
func Unaccounted(r store.Reader, id string) (string, error) {
	all, _, err := HostEvidence.List(r, store.Query{})
	if err != nil {
		return "", fmt.Errorf("list the evidence of unknown hosts: %w", err)
	}
	for _, e := range all {
		hasVM := slices.ContainsFunc(e.Status.VMs, func(vm atlasv1.UnknownVM) bool { return vm.ID == id })
		remedy := differences.Hint(HostReference(e.Name))
		if !e.Status.Open() || !e.Status.Detached {
			remedy = fmt.Sprintf(`waiting for it to report; if it is permanently lost, power it off and run "freehold delete host %s --force"`, e.Name)
		}
		switch {
		case e.Status.Outdated && !e.Status.Detached && e.Status.RemovedAt.IsZero():
			return fmt.Sprintf("host %s may have got VMs after the database was backed up; %s", e.Name, remedy), nil
		case !e.Status.Detached:
		case hasVM:
			return fmt.Sprintf("the VM is on host %s, which the server does not manage yet; %s", e.Name, remedy), nil
		case e.Status.Foreign != nil && e.Status.Entry == nil && e.Status.Announced == nil:
			return fmt.Sprintf("the VMs of host %[1]s, which host %[2]s reports as a mesh peer, are not known; %[3]s; "+
				"if host %[2]s keeps reporting peers that do not exist, drain and delete it first", e.Name, e.Status.Foreign.Reporter, remedy), nil
		case !e.Status.Listed:
			return fmt.Sprintf("the VMs of host %s are not known; %s", e.Name, remedy), nil
		}
	}
	return "", nil
}
