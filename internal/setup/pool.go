package setup

import (
	"context"
	"fmt"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
)

const poolName = "lan"

func (in *installer) planPool(ctx context.Context, p *plan) error {
	if in.addressRange != "" {
		if err := p.setRange(in.addressRange); err != nil {
			return fmt.Errorf("--address-range: %w", err)
		}
		return nil
	}
	if in.noHost || !p.newServer {
		return nil
	}
	return in.askForRange(ctx, p)
}

func (p *plan) setRange(text string) error {
	p.addressRange = strings.ReplaceAll(text, " ", "")
	return p.network.checkRange(p.addressRange, p.network.lan(p.address))
}

func (in *installer) askForRange(ctx context.Context, p *plan) error {
	lan := p.network.lan(p.address)
	return in.ask(ctx, question{
		reason: fmt.Sprintf("Each VM gets an address on your LAN, %s. Choose some that your router's DHCP does not hand out.\n"+
			"With %q, VMs reach the internet and 'freehold ssh' works, but nothing else can connect to them.", lan.Masked(), noRange),
		prompt: "Addresses for VMs", suggestion: p.network.suggestRange(lan), flag: "address-range", accept: p.setRange,
	})
}

// ensurePool creates an address pool if the server has none. It never changes an existing one.
func (in *installer) ensurePool(ctx context.Context, c *client.Client, p *plan) error {
	const subject = "address pool"
	pools, err := client.AddressPools(c).List(ctx, client.ListOptions{})
	if err != nil {
		return fmt.Errorf("list the address pools: %w", err)
	}
	var existing []string
	for _, pool := range pools.Items {
		in.report("ok", subject, "%s has %s", pool.Metadata.Name, strings.Join(pool.Spec.Ranges, ", "))
		existing = append(existing, pool.Spec.Ranges...)
	}
	if len(existing) > 0 {
		if p.addressRange != "" && !slices.Contains(existing, p.addressRange) {
			in.report("warn", subject, "--address-range is ignored; to change a pool, run 'freehold edit address-pool %s'", pools.Items[0].Metadata.Name)
		}
		return nil
	}
	// The host joins after this step, so if it has joined, the answer was noRange.
	if p.addressRange == "" && p.membership == nil {
		if err := in.askForRange(ctx, p); err != nil {
			return err
		}
	}
	if p.addressRange == "" || p.addressRange == noRange {
		in.report("ok", subject, "none; to give VMs addresses on the LAN, repeat this command with --address-range")
		return nil
	}
	pool := &atlasv1.AddressPool{Spec: atlasv1.AddressPoolSpec{Ranges: []string{p.addressRange}, Default: true}}
	pool.Metadata.Name = poolName
	if _, err := client.AddressPools(c).Create(ctx, pool); err != nil {
		return fmt.Errorf("create the address pool: %w", err)
	}
	in.report("ok", subject, "%s has %s", poolName, p.addressRange)
	return nil
}
