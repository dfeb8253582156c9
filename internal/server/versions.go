package server

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/skew"
)

// replicaMemory is how long the leader remembers a silent replica. Each asks for the leader's health
// at least every 30 seconds.
const replicaMemory = 100 * time.Second

// replicaVersions is the leader's record of the versions that the replicas run.
type replicaVersions struct {
	leader string // the leader's own version

	mu       sync.Mutex
	replicas map[string]sighting
}

type sighting struct {
	version string
	at      time.Time
}

func newReplicaVersions(leader string) *replicaVersions {
	return &replicaVersions{leader: leader, replicas: map[string]sighting{}}
}

func (v *replicaVersions) record(replica, version string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.replicas[replica] = sighting{version, time.Now()}
}

// health lists the replicas with their versions. It fails if the leader does not support one of them.
func (v *replicaVersions) health() (string, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	maps.DeleteFunc(v.replicas, func(_ string, s sighting) bool { return time.Since(s.at) > replicaMemory })
	var all, unsupported []string
	for _, name := range slices.Sorted(maps.Keys(v.replicas)) {
		version := v.replicas[name].version
		all = append(all, name+" runs "+version)
		if err := skew.Replica.Check(v.leader, version); err != nil {
			unsupported = append(unsupported, fmt.Sprintf("replica %s: %v", name, err))
		}
	}
	if len(unsupported) > 0 {
		return "", errors.New(strings.Join(unsupported, "; "))
	}
	return strings.Join(all, ", "), nil
}
