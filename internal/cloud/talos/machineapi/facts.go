package machineapi

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/cosi-project/runtime/pkg/resource"
	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/cosi-project/runtime/pkg/state"
	"github.com/siderolabs/talos/pkg/machinery/resources/block"
	"github.com/siderolabs/talos/pkg/machinery/resources/hardware"
	"github.com/siderolabs/talos/pkg/machinery/resources/k8s"
	"github.com/siderolabs/talos/pkg/machinery/resources/network"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"go.yaml.in/yaml/v4"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func (c *Client) readProcessors(ctx context.Context, o *Observation) error {
	list, err := safe.StateListAll[*hardware.Processor](ctx, c.cosi)
	if err != nil {
		return err
	}
	for p := range list.All() {
		// A socket without cores is empty.
		if spec := p.TypedSpec(); spec.CoreCount > 0 {
			o.Hardware.Processors = append(o.Hardware.Processors, cloudv1.Processor{
				CoreCount: int(spec.CoreCount), Description: strings.TrimSpace(cmp.Or(spec.ProductName, spec.Manufacturer)),
			})
		}
	}
	return nil
}

func (c *Client) readMemory(ctx context.Context, o *Observation) error {
	list, err := safe.StateListAll[*hardware.MemoryModule](ctx, c.cosi)
	if err != nil {
		return err
	}
	for m := range list.All() {
		if size := m.TypedSpec().Size; size > 0 {
			o.Hardware.MemoryModules = append(o.Hardware.MemoryModules, cloudv1.MemoryModule{SizeMB: int(size)})
		}
	}
	return nil
}

func (c *Client) readDisks(ctx context.Context, o *Observation) error {
	list, err := safe.StateListAll[*block.Disk](ctx, c.cosi)
	if err != nil {
		return err
	}
	system, err := safe.StateGetByID[*block.SystemDisk](ctx, c.cosi, block.SystemDiskID)
	if ignoreUnsupported(err) != nil {
		return err
	}
	for d := range list.All() {
		spec := d.TypedSpec()
		if spec.CDROM || spec.Readonly || spec.Size == 0 {
			continue
		}
		o.Hardware.BlockDevices = append(o.Hardware.BlockDevices, cloudv1.BlockDevice{
			Name: cmp.Or(spec.DevPath, "/dev/"+d.Metadata().ID()), Size: int64(spec.Size), Type: diskType(spec),
			Transport: spec.Transport, Links: slices.Sorted(slices.Values(spec.Symlinks)),
			SystemDisk: system != nil && system.TypedSpec().DiskID == d.Metadata().ID(),
		})
	}
	slices.SortFunc(o.Hardware.BlockDevices, func(a, b cloudv1.BlockDevice) int { return cmp.Compare(a.Name, b.Name) })
	return nil
}

func diskType(spec *block.DiskSpec) string {
	switch {
	case spec.Transport == "nvme":
		return "nvme"
	case spec.Rotational:
		return "hdd"
	default:
		return "ssd"
	}
}

func (c *Client) readHostname(ctx context.Context, o *Observation) error {
	h, err := safe.StateGetByID[*network.HostnameStatus](ctx, c.cosi, network.HostnameID)
	if err != nil {
		return err
	}
	o.Network.Hostname = h.TypedSpec().Hostname
	return nil
}

// readAddresses prefers the address lists that exclude pod and service addresses.
func (c *Client) readAddresses(ctx context.Context, o *Observation) error {
	var err error
	for _, id := range []resource.ID{
		network.FilteredNodeAddressID(network.NodeAddressRoutedID, k8s.NodeAddressFilterNoK8s),
		network.NodeAddressRoutedID, network.NodeAddressCurrentID,
	} {
		var a *network.NodeAddress
		a, err = safe.StateGetByID[*network.NodeAddress](ctx, c.cosi, id)
		if err == nil {
			for _, ip := range a.TypedSpec().IPs() {
				o.Network.Addresses = append(o.Network.Addresses, ip.String())
			}
			return nil
		}
		if !state.IsNotFoundError(err) {
			return err
		}
	}
	return err
}

func (c *Client) readLinks(ctx context.Context, o *Observation) error {
	links, err := safe.StateListAll[*network.LinkStatus](ctx, c.cosi)
	if err != nil {
		return err
	}
	addresses, err := safe.StateListAll[*network.AddressStatus](ctx, c.cosi)
	if err != nil {
		return err
	}
	for l := range links.All() {
		link := cloudv1.Link{Name: l.Metadata().ID()}
		if spec := l.TypedSpec(); spec.Physical() && slices.Equal(spec.HardwareAddr, spec.PermanentAddr) {
			link.MAC = spec.PermanentAddr.String()
		}
		for a := range addresses.All() {
			if spec := a.TypedSpec(); spec.LinkName == link.Name {
				link.Addresses = append(link.Addresses, spec.Address.String())
			}
		}
		o.Network.Links = append(o.Network.Links, link)
	}
	return nil
}

// keepOwnAddresses removes virtual IPs from the node's addresses. It then removes every link address
// that is not a node address, such as those of the pod network, and the virtual links left without one.
func (o *Observation) keepOwnAddresses() {
	n := &o.Network
	n.Addresses = slices.DeleteFunc(n.Addresses, func(a string) bool { return slices.Contains(o.vips, a) })
	for i := range n.Links {
		n.Links[i].Addresses = slices.DeleteFunc(n.Links[i].Addresses, func(prefix string) bool {
			host, _, _ := strings.Cut(prefix, "/")
			return !slices.Contains(n.Addresses, host)
		})
	}
	n.Links = slices.DeleteFunc(n.Links, func(l cloudv1.Link) bool { return len(l.Addresses) == 0 && l.MAC == "" })
	// Turn empty lists into nil. Statuses are compared with stored ones, in which an empty list is nil.
	n.Addresses = append([]string(nil), n.Addresses...)
	n.Links = append([]cloudv1.Link(nil), n.Links...)
}

func (c *Client) readGateways(ctx context.Context, o *Observation) error {
	list, err := safe.StateListAll[*network.RouteStatus](ctx, c.cosi)
	if err != nil {
		return err
	}
	for r := range list.All() {
		spec := r.TypedSpec()
		isDefault := !spec.Destination.IsValid() || spec.Destination.Bits() == 0
		if isDefault && spec.Gateway.IsValid() && !slices.Contains(o.Network.DefaultGateways, spec.Gateway.String()) {
			o.Network.DefaultGateways = append(o.Network.DefaultGateways, spec.Gateway.String())
		}
	}
	slices.Sort(o.Network.DefaultGateways)
	return nil
}

// schematicExtension is the pseudo-extension whose version is the image factory's schematic ID.
const schematicExtension = "schematic"

func (c *Client) readExtensions(ctx context.Context, o *Observation) error {
	list, err := safe.StateListAll[*runtime.ExtensionStatus](ctx, c.cosi)
	if err != nil {
		return err
	}
	for e := range list.All() {
		switch md := e.TypedSpec().Metadata; md.Name {
		case schematicExtension:
			o.Schematic.ID = md.Version
			o.Schematic.Overlay = overlayOf(md.ExtraInfo)
		case "", "modules.dep":
			// Virtual extensions generated by Talos.
		default:
			o.Schematic.Extensions = append(o.Schematic.Extensions, md.Name)
		}
	}
	slices.Sort(o.Schematic.Extensions)
	return nil
}

func (c *Client) readPlatform(ctx context.Context, o *Observation) error {
	list, err := safe.StateListAll[*runtime.PlatformMetadata](ctx, c.cosi)
	if err != nil {
		return err
	}
	for p := range list.All() {
		o.Platform = p.TypedSpec().Platform
	}
	security, err := safe.StateGetByID[*runtime.SecurityState](ctx, c.cosi, runtime.SecurityStateID)
	if err != nil {
		return err
	}
	o.SecureBoot = security.TypedSpec().SecureBoot
	return nil
}

// overlayOf returns the name of the overlay in the text of a schematic, or "".
func overlayOf(text string) string {
	var schematic struct{ Overlay struct{ Name string } }
	_ = yaml.Unmarshal([]byte(text), &schematic) // Only the Image Factory's own format is known.
	return schematic.Overlay.Name
}
