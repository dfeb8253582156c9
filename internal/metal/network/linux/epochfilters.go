package linux

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// epochFilters are the tc filters that yield claims, and the BPF map of claims that they share. Unlike nftables
// rules, they survive a firewall reload. The installed filters keep the map alive while no daemon runs.
type epochFilters struct {
	names
	// claims is nil until it has been adopted or created. id and the programs are set by load.
	claims             *ebpf.Map
	id                 filterID
	uplink, veth, port tcFilters
	// uplinks has the interface indexes of the links that may have the filters and do not belong to a VM.
	uplinks map[int]bool
}

// epochFilterPrefix starts the name of each filter. The rest is the ID of the map, so that a restarted daemon can find it.
// Change the version along with the programs or the layout of the map.
func (n names) epochFilterPrefix() string { return n.table() + "-epochs-1-map-" }

// adopt finds the map and the uplinks of a previous process.
func (f *epochFilters) adopt(v *view) error {
	f.uplinks = map[int]bool{}
	for name, link := range v.links {
		installed, err := f.installedOn(v, link)
		if err != nil {
			return err
		}
		if len(installed) == 0 {
			continue
		}
		_, isVeth := f.vethSlot(name)
		_, isPort := f.portSlot(name)
		if !isVeth && !isPort {
			f.uplinks[link.Attrs().Index] = true
		}
		id, err := strconv.ParseUint(strings.TrimPrefix(installed[0].Name, f.epochFilterPrefix()), 10, 32)
		if err != nil || f.claims != nil {
			continue
		}
		f.claims, err = ebpf.NewMapFromID(ebpf.MapID(id))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("open BPF map %d: %w", id, err)
		}
	}
	return nil
}

// installedOn returns the epoch filters of a link.
func (f *epochFilters) installedOn(v *view, link netlink.Link) (installed []*netlink.BpfFilter, _ error) {
	filters, err := v.listFilters(link)
	if err != nil {
		return nil, err
	}
	for _, filter := range filters {
		b, ok := filter.(*netlink.BpfFilter)
		if ok && strings.HasPrefix(b.Name, f.epochFilterPrefix()) {
			installed = append(installed, b)
		}
	}
	return installed, nil
}

// load creates the map and the programs that are missing.
func (f *epochFilters) load() (err error) {
	if f.port != nil {
		return nil
	}
	if f.claims == nil {
		spec := &ebpf.MapSpec{Type: ebpf.Hash, KeySize: keyBytes, ValueSize: valueBytes, MaxEntries: maxSlot, Flags: unix.BPF_F_NO_PREALLOC}
		if f.claims, err = ebpf.NewMap(spec); err != nil {
			return fmt.Errorf("create BPF map: %w", err)
		}
	}
	info, err := f.claims.Info()
	if err != nil {
		return fmt.Errorf("inspect BPF map: %w", err)
	}
	mapID, _ := info.ID()
	// The handle is far from those of other programs, and differs between the daemons that share an uplink.
	f.id = filterID{name: fmt.Sprint(f.epochFilterPrefix(), mapID), handle: 0x66680000 | f.salt()}

	const in, out = netlink.HANDLE_MIN_INGRESS, netlink.HANDLE_MIN_EGRESS
	uplink, uplinkErr := loadFilters(map[uint32]asm.Instructions{in: hearProbes(f.claims), out: silenceAddresses(f.claims)})
	veth, vethErr := loadFilters(map[uint32]asm.Instructions{out: silenceAddresses(f.claims)})
	port, portErr := loadFilters(map[uint32]asm.Instructions{in: silencePort(f.claims), out: hearNotices(f.claims)})
	if err := errors.Join(uplinkErr, vethErr, portErr); err != nil {
		uplink.close()
		veth.close()
		port.close()
		return fmt.Errorf("load the failover filters: %w", err)
	}
	f.uplink = uplink
	f.veth = veth
	f.port = port
	return nil
}

// close releases the map and the programs. Installed filters keep working.
func (f *epochFilters) close() {
	f.uplink.close()
	f.veth.close()
	f.port.close()
	_ = f.claims.Close()
}

// pruneUplinks removes the filters from all uplinks but those in keep. It leaves the qdisc, which other programs may be
// using by then.
func (f *epochFilters) pruneUplinks(v *view, keep []probeLink) error {
	former := maps.Clone(f.uplinks)
	for _, uplink := range keep {
		delete(former, uplink.Attrs().Index)
	}
	for index := range former {
		if link, ok := v.links[v.name(index)]; ok {
			if err := f.removeFrom(v, link); err != nil {
				return err
			}
		}
		delete(f.uplinks, index)
	}
	return nil
}

func (f *epochFilters) removeFrom(v *view, link netlink.Link) error {
	installed, err := f.installedOn(v, link)
	if err != nil {
		return err
	}
	for _, filter := range installed {
		if err := v.FilterDel(filter); err != nil && !isNotExist(err) {
			return fmt.Errorf("remove BPF filter from %s: %w", link.Attrs().Name, err)
		}
	}
	return nil
}

// read returns the content of the map.
func (f *epochFilters) read() (map[claimKey]claimValue, error) {
	stored := map[claimKey]claimValue{}
	if f.claims == nil {
		return stored, nil
	}
	var key claimKey
	var value claimValue
	entries := f.claims.Iterate()
	for entries.Next(&key, &value) {
		stored[key] = value
	}
	if err := entries.Err(); err != nil {
		return nil, fmt.Errorf("read the BPF map of claims: %w", err)
	}
	return stored, nil
}

// write changes the map from stored to want. It leaves equal entries alone, so as not to undo a concurrent yield.
func (f *epochFilters) write(stored, want map[claimKey]claimValue) error {
	for key, value := range stored {
		if _, wanted := want[key]; wanted {
			continue
		}
		if err := f.claims.Delete(key); err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
			return fmt.Errorf("delete the claim of %s: %w", value.claim(key).Link, err)
		}
	}
	for key, value := range want {
		if stored[key] == value {
			continue
		}
		if err := f.claims.Put(key, value); err != nil {
			return fmt.Errorf("store the claim of %s: %w", value.claim(key).Link, err)
		}
	}
	return nil
}

// entry returns c as it is stored in the map, given the interface index of its link.
func (c epochClaim) entry(index int) (claimKey, claimValue) {
	value := claimValue{Tag: c.Tag, MAC: c.MAC, Index: uint32(index)}
	copy(value.Link[:], c.Link)
	if c.isBridged() {
		return claimKey{Port: value.Index}, value
	}
	return claimKey{Address: c.Address.As4()}, value
}

// claim is the inverse of entry.
func (v claimValue) claim(key claimKey) epochClaim {
	c := epochClaim{Link: unix.ByteSliceToString(v.Link[:]), MAC: v.MAC, Tag: v.Tag}
	if key.Port == 0 {
		c.Address = netip.AddrFrom4(key.Address)
	}
	return c
}
