package failover

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

// rereadAfter is how often the record of a VM that is waiting to fail over is read.
const rereadAfter = 30 * time.Second

// inspection is the result of reading the record of a VM.
type inspection struct {
	at     time.Time
	format int
	// defect is why no host can use the record, or nil.
	defect error
}

// recordCache has the recent inspections by the ID of the VM. The zero value is ready to use.
type recordCache struct {
	mu     sync.Mutex
	recent map[string]inspection
}

func (c *recordCache) lookup(id string) (inspection, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	result, found := c.recent[id]
	return result, found && time.Since(result.at) < rereadAfter
}

func (c *recordCache) forget(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.recent, id)
}

// inspect examines a record and remembers the result. It decompresses one record at a time, because that can take much memory.
func (c *recordCache) inspect(pool, id string, data []byte, found bool) inspection {
	c.mu.Lock()
	defer c.mu.Unlock()
	header, _, err := metalv1.OpenRecord(data, id)
	result := inspection{at: time.Now(), format: header.VM.Format}
	if !found {
		result.defect = fmt.Errorf("the host has not saved the VM's record to storage pool %s", pool)
	} else if err != nil {
		result.defect = fmt.Errorf("the VM's record in storage pool %s is damaged (%.200w), so only its own host can start it; "+
			"if that is gone for good, export the disks, which are intact, with rbd", pool, err)
	}
	if c.recent == nil {
		c.recent = map[string]inspection{}
	}
	maps.DeleteFunc(c.recent, func(_ string, old inspection) bool { return time.Since(old.at) >= rereadAfter })
	c.recent[id] = result
	return result
}

// confirmRecord is like checkRecord, but always reads the record. Call it once the host can no longer change the record.
func (e *evacuation) confirmRecord(ctx context.Context, c *candidate) error {
	e.records.forget(c.vm.Status.ID)
	return e.checkRecord(ctx, c)
}

// checkRecord returns nil if another host can recover c from its record, and sets c.incompatible. Otherwise the host's
// copy may be the only usable one, and must not become stale.
func (e *evacuation) checkRecord(ctx context.Context, c *candidate) error {
	pool, id := c.disks[0].pool, c.vm.Status.ID
	staysOnOtherHost := c.vm.Status.Host != e.name // this host is only the other end of its migration
	if staysOnOtherHost || c.vm.Deleting() {
		return nil
	}
	result, isRecent := e.records.lookup(id)
	if !isRecent {
		data, found, err := e.cfg.Storage.Record(ctx, pool, id)
		if err != nil {
			return fmt.Errorf("cannot read the VM's record: %w", err)
		}
		result = e.records.inspect(pool, id, data, found)
	}
	if result.defect != nil {
		c.unusableRecord = true
		return result.defect
	}
	return e.cfg.Store.View(ctx, func(view store.Reader) error { return c.checkFormat(view, result.format) })
}

// checkFormat returns nil if a host that reads the given format can take c, and sets c.incompatible.
func (c *candidate) checkFormat(view store.Reader, format int) error {
	hosts, _, err := atlas.Hosts.List(view, store.Query{})
	if err != nil {
		return fmt.Errorf("list hosts: %w", err)
	}
	c.incompatible = cannotRead(hosts, strconv.Itoa(format))
	if !slices.Contains(c.incompatible, c.destination) {
		return nil
	}
	err = tryPlacing(view, c.vm, placement.Avoid{Incompatible: c.incompatible})
	if _, noFit := errors.AsType[*placement.NoFitError](err); noFit {
		return fmt.Errorf("the VM's record has format %d, which no host that could take the VM can read; "+
			"run the same version of metald on one of them as on host %s", format, c.vm.Status.Host)
	}
	return err
}

// cannotRead returns the names of the hosts that do not read records of the given format.
func cannotRead(hosts []*atlas.Host, format string) (names []string) {
	for _, host := range hosts {
		if host.Status.Versions[metalv1.RecordFormatKey] != format {
			names = append(names, host.Name)
		}
	}
	return names
}

// tryPlacing is like place, but reserves nothing.
func tryPlacing(view store.Reader, vm *atlas.VM, avoid placement.Avoid) error {
	region, err := placement.Load(view)
	if err != nil {
		return fmt.Errorf("load the hosts: %w", err)
	}
	trial := *vm
	trial.Status.Reservations = slices.Clone(vm.Status.Reservations)
	_, err = place(view, region, &trial, avoid)
	return err
}
