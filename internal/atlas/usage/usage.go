// Package usage measures the CPU, memory, disk and network usage of VMs, and keeps a day of it.
//
// The history is in append-only tables of the store, so all replicas serve the same one, and recording
// it causes no events.
package usage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

const hostTimeout = 10 * time.Second

// Service records and serves usage.
type Service struct {
	Store   store.Store
	Connect atlas.Connect
	Logger  *slog.Logger

	// measurements lets concurrent requests share one measurement of a host.
	measurements singleflight.Group
}

// Run records the history until ctx is done. Only the leader may call it.
func (s *Service) Run(ctx context.Context) error {
	var previous map[string]reading
	for {
		next := time.After(finePeriod)
		var err error
		previous, err = s.record(ctx, previous)
		if err != nil && ctx.Err() == nil {
			s.Logger.WarnContext(ctx, "failed to record the usage of VMs", "error", err)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-next:
		}
	}
}

// record stores the usage since the previous readings, and returns the new ones by the UID of the host.
func (s *Service) record(ctx context.Context, previous map[string]reading) (map[string]reading, error) {
	hosts, err := s.hosts(ctx, "")
	if err != nil || len(hosts) == 0 {
		return nil, err
	}
	var (
		wg       sync.WaitGroup
		mu       sync.Mutex
		readings = map[string]reading{}
		samples  = map[string]sample{}
	)
	for _, host := range hosts {
		wg.Go(func() {
			now, err := s.read(ctx, host)
			if err != nil {
				s.Logger.DebugContext(ctx, "failed to read the usage of VMs", "host", host.Name, "error", err)
				return
			}
			mu.Lock()
			defer mu.Unlock()
			readings[host.UID] = now
			if before, ok := previous[host.UID]; ok {
				total, vms := between(before, now)
				samples[host.UID] = total
				maps.Copy(samples, vms)
			}
		})
	}
	wg.Wait()
	return readings, s.Store.Update(ctx, func(tx store.Tx) error {
		for uid, measured := range samples {
			if err := appendSample(tx, fineTable, uid, measured); err != nil {
				return err
			}
		}
		return compact(tx, time.Now())
	})
}

// hosts lists the host with the given name, or all hosts if it is empty.
func (s *Service) hosts(ctx context.Context, name string) (hosts []*atlas.Host, err error) {
	err = s.Store.View(ctx, func(r store.Reader) (err error) {
		hosts, _, err = atlas.Hosts.List(r, store.Query{Name: name})
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list hosts: %w", err)
	}
	return hosts, nil
}

// read fetches the counters of a host's VMs. A migrating VM counts only on its source.
func (s *Service) read(ctx context.Context, host *atlas.Host) (reading, error) {
	if !atlas.HostResponds(host) {
		return reading{}, errors.New("the host is unreachable")
	}
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	var vms []*atlas.VM
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		vms, err = atlas.FindVMs(r, atlas.ByHost, host.Name)
		return err
	})
	if err != nil {
		return reading{}, fmt.Errorf("list the host's VMs: %w", err)
	}
	// The host reads the counters at once, but a hung VM delays its response.
	result := reading{time: time.Now(), vms: map[string]counters{}}
	if len(vms) == 0 {
		return result, nil
	}
	usage, err := s.Connect(host).ListUsage(ctx)
	if err != nil {
		return reading{}, fmt.Errorf("read the counters: %w", err)
	}
	for _, vm := range vms {
		if u, ok := usage[vm.Status.ID]; ok && vm.Status.Host == host.Name {
			result.vms[vm.UID] = counters{Usage: u, name: vm.Name, startedAt: vm.Status.StartedAt}
		}
	}
	return result, nil
}
