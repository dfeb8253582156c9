package atlas

import (
	"net/netip"
	"time"

	"freehold.dev/freehold/api/meta"
)

// AddressPool is a set of unused IPv4 addresses on the hosts' LAN, which VMs get as public addresses.
type AddressPool = meta.Resource[AddressPoolSpec, AddressPoolStatus]

// AddressPoolSpec is the desired state of an address pool.
type AddressPoolSpec struct {
	Ranges   []string `json:"ranges" doc:"Addresses, ranges and prefixes, such as 192.0.2.9, 192.0.2.100-192.0.2.199 and 192.0.2.64/28."`
	Default  bool     `json:"default,omitempty" doc:"Use this pool for VMs that name none. A region's only pool is always the default."`
	Rechecks int64    `json:"rechecks,omitempty" doc:"Increase this to clear status.conflicts, so that those addresses are tried again."`
}

// AddressPoolStatus is the observed state of an address pool.
type AddressPoolStatus struct {
	meta.Readiness
	Total     int64 `json:"total" required:"false" doc:"The number of addresses."`
	Allocated int64 `json:"allocated" required:"false" doc:"The number of addresses in use."`

	Conflicts []AddressConflict `json:"conflicts,omitempty" doc:"The addresses that are skipped because something else on the LAN has them."`
}

// AddressConflict records that an address of a pool belongs to something else.
type AddressConflict struct {
	Address    netip.Addr `json:"address" doc:"The address."`
	Host       string     `json:"host" doc:"The host that found it in use."`
	Message    string     `json:"message" doc:"What has the address."`
	DetectedAt time.Time  `json:"detectedAt" doc:"When it was found in use."`
}

// ReservedAddress is a public address that exists before its VM and outlives it.
type ReservedAddress = meta.Resource[ReservedAddressSpec, ReservedAddressStatus]

// ReservedAddressSpec is the desired state of a reserved address. The request that creates it fills
// in both fields, which cannot be changed.
type ReservedAddressSpec struct {
	AddressPool string     `json:"addressPool,omitempty" doc:"The pool to take the address from. By default, the default pool."`
	Address     netip.Addr `json:"address,omitzero" doc:"The address. By default, any free one."`
}

// ReservedAddressStatus is the observed state of a reserved address.
type ReservedAddressStatus struct {
	meta.Readiness
	VirtualMachine string `json:"virtualMachine,omitempty" doc:"The VM that uses the address."`
}

// AddressMove asks to give a VM the public address of another.
type AddressMove struct {
	From string `json:"from" doc:"The name of the virtual machine that has the address."`
}

// AddressMoveResult is the response to an [AddressMove].
type AddressMoveResult struct {
	Address         netip.Addr `json:"address" doc:"The address that moves."`
	ReservedAddress string     `json:"reservedAddress" doc:"The name of its reserved address."`
	Created         bool       `json:"created,omitempty" doc:"Whether the address was from a pool, so that the move created the reserved address."`
}
