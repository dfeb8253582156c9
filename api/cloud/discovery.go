package cloud

// DiscoveryRequest requests a network scan for Talos machines.
type DiscoveryRequest struct {
	CIDR   string            `json:"cidr" doc:"The network to scan, such as 10.0.0.0/24. At most 4096 addresses."`
	Labels map[string]string `json:"labels,omitempty" doc:"Labels to set on newly registered machines."`
}

// Discovered is a machine that a scan found in maintenance mode.
type Discovered struct {
	Machine Machine `json:"machine" doc:"The machine that was found."`
	New     bool    `json:"new" doc:"Whether this scan registered the machine."`
}

// Discovery is the result of a scan.
type Discovery struct {
	Total      int          `json:"total" doc:"The number of addresses scanned."`
	Configured []string     `json:"configured" doc:"The addresses of machines that were skipped because they are already configured."`
	Items      []Discovered `json:"items" doc:"The machines that were found in maintenance mode."`
}

// DiscoveryEvent reports the progress of a scan.
type DiscoveryEvent struct {
	Type    string      `json:"type" enum:"PROGRESS,FOUND,DONE" doc:"PROGRESS updates the counts, FOUND reports a machine, and DONE ends the scan."`
	Scanned int         `json:"scanned" doc:"The number of addresses scanned so far."`
	Total   int         `json:"total" doc:"The number of addresses to scan."`
	Found   *Discovered `json:"found,omitempty" doc:"The machine, if the type is FOUND."`
	Result  *Discovery  `json:"result,omitempty" doc:"The result of the whole scan, if the type is DONE."`
}

// Types of [DiscoveryEvent].
const (
	DiscoveryProgress = "PROGRESS"
	DiscoveryFound    = "FOUND"
	DiscoveryDone     = "DONE"
)
