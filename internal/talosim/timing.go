package talosim

import (
	"fmt"
	"time"
)

// Timing holds the durations of simulated operations.
type Timing struct {
	// Boot is the time from power-on until services start. All ports are closed during it.
	Boot time.Duration
	// Install is the time to write Talos to disk during an installation or upgrade.
	Install time.Duration
	// Service is the time to start each of trustd, cri and the kubelet.
	Service time.Duration
	// Etcd is the time to join etcd as a learner, and again to be promoted.
	Etcd time.Duration
	// APIServer is the time from a healthy etcd until the Kubernetes API is available.
	APIServer time.Duration
	// NodeRegister is the time to create a Node once the kubelet and Kubernetes API are up.
	NodeRegister time.Duration
	// NodeReady is the time from a Node's registration until it is Ready.
	NodeReady time.Duration
	// NodeLost is how long a Node stays Ready after its machine becomes unreachable.
	NodeLost time.Duration
	// Shutdown is the time to stop services before a reboot, shutdown, reset or upgrade.
	Shutdown time.Duration
	// Wipe is the time to erase the disk during a reset.
	Wipe time.Duration
	// Crash is how long a crash-looping machine stays up after each boot.
	Crash time.Duration
}

// Fast is the timing for tests. Operations take milliseconds.
var Fast = Timing{
	Boot:         5 * time.Millisecond,
	Install:      5 * time.Millisecond,
	Service:      time.Millisecond,
	Etcd:         5 * time.Millisecond,
	APIServer:    2 * time.Millisecond,
	NodeRegister: 2 * time.Millisecond,
	NodeReady:    5 * time.Millisecond,
	NodeLost:     50 * time.Millisecond,
	Shutdown:     2 * time.Millisecond,
	Wipe:         2 * time.Millisecond,
	Crash:        50 * time.Millisecond,
}

// Demo is the timing for interactive use. A new machine joins its cluster in about ten seconds.
var Demo = Timing{
	Boot:         1500 * time.Millisecond,
	Install:      2 * time.Second,
	Service:      150 * time.Millisecond,
	Etcd:         time.Second,
	APIServer:    time.Second,
	NodeRegister: 500 * time.Millisecond,
	NodeReady:    time.Second,
	NodeLost:     10 * time.Second,
	Shutdown:     700 * time.Millisecond,
	Wipe:         700 * time.Millisecond,
	Crash:        3 * time.Second,
}

// debounce returns the delay used to coalesce a burst of changes.
func (t Timing) debounce() time.Duration { return min(t.Service, 20*time.Millisecond) }

// ParseTiming returns the timing named "fast" or "demo".
func ParseTiming(name string) (Timing, error) {
	switch name {
	case "fast":
		return Fast, nil
	case "demo":
		return Demo, nil
	}
	return Timing{}, fmt.Errorf(`unknown timing %q: must be "fast" or "demo"`, name)
}
