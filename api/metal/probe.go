package metal

// AddressProbeResult says whether a public address is in use on a host's LAN.
type AddressProbeResult struct {
	Conflict *Fault `json:"conflict,omitempty" doc:"Set if something other than a VM on this host has the address."`
}
