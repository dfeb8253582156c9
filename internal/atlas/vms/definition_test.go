package vms

import (
	"errors"
	"net/netip"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

func rejects(t *testing.T, err error, path string) {
	t.Helper()
	p, ok := errors.AsType[*rest.Problem](err)
	if !ok || len(p.Causes) != 1 || !strings.HasPrefix(p.Causes[0].Field, path) {
		t.Errorf("error = %v, want one about %s", err, path)
	}
}

func TestCreateRejects(t *testing.T) {
	f := newFixture(t)
	f.addPool("192.0.2.10-192.0.2.19")
	f.AddImage("leaving", func(i *atlas.Image) { i.Finalizers = []string{atlasv1.Finalizer} })
	f.Update(func(tx store.Tx) error { _, err := tx.Delete(atlas.Images.Kind.Name, "leaving", 0); return err })
	for _, c := range []struct {
		path string
		edit func(*spec)
	}{
		{"spec.image", func(s *spec) { s.Image = "" }},
		{"spec.image", func(s *spec) { s.Image = "unknown" }},
		{"spec.image", func(s *spec) { s.Image = "leaving" }},
		{"spec.snapshot", func(s *spec) { s.Snapshot = "both" }},
		{"spec.snapshot", func(s *spec) { s.Image, s.Snapshot = "", "unknown" }},
		{"spec.cpuMillicores", func(s *spec) { s.CPUMillicores = 2 }},
		{"spec.memoryMiB", memory(-1)},
		{"spec.diskMiB", func(s *spec) { s.DiskMiB = 32 }},
		{"spec.diskLimits.iops", func(s *spec) { s.DiskLimits.IOPS = -1 }},
		{"spec.power", func(s *spec) { s.Power = "on" }},
		{"spec.restarts", func(s *spec) { s.Restarts = -1 }},
		{"spec.hostname", func(s *spec) { s.Hostname = "web_1" }},
		{"spec.hostname", func(s *spec) { s.Hostname = "\u212a" }},
		{"spec.sshKeys[0]", func(s *spec) { s.SSHKeys = []string{"id_ed25519.pub"} }},
		{"spec.sshKeys[0]", func(s *spec) { s.SSHKeys = []string{sshKey + "\n" + sshKey} }},
		{"spec.userData", func(s *spec) { s.UserData = strings.Repeat("x", metalv1.MaxUserData+1) }},
		{"spec.userData", func(s *spec) { s.UserData = redacted }},
		{"spec.userDataBase64", func(s *spec) { s.UserDataBase64 = "?" }},
		{"spec.metadata", func(s *spec) { s.Metadata = map[string]string{"a b": ""} }},
		{"spec.network.name", func(s *spec) { s.Network.Name = "A/B" }},
		{"spec.network.addressPool", func(s *spec) { s.Network.AddressPool = "unknown" }},
		{"spec.network.egress", func(s *spec) { s.Network.Egress, s.Network.AddressPool = "mesh", "lan" }},
		{"spec.network.firewall", func(s *spec) {
			s.Network.Firewall = &atlasv1.Firewall{Ingress: []atlasv1.FirewallRule{{Protocol: "any", Prefixes: []netip.Prefix{netip.MustParsePrefix("10.0.0.1/8")}}}}
		}},
		{"spec.placement.hostSelector", func(s *spec) { s.Placement.HostSelector = "a in" }},
		{"spec.placement.group", func(s *spec) { s.Placement.AntiAffinity = atlasv1.AntiAffinityRequired }},
		{"spec.backup", func(s *spec) { s.Backup = "both" }},
		{"spec.backup", func(s *spec) { s.Image, s.Backup = "", "unknown" }},
	} {
		rejects(t, f.tryCreate("web", c.edit), c.path)
	}
}

func TestDefaults(t *testing.T) {
	f := newFixture(t)
	f.AddImage("large", func(i *atlas.Image) { i.Status.Content.DiskMiB = 20000 })
	size := atlasv1.Resources{CPUMillicores: 500, MemoryMiB: 256, DiskMiB: 512}
	private := atlasv1.RoutedNetwork{Name: "backend", AddressPool: atlasv1.NoAddressPool, Egress: egressUplink, PublicMbps: 5, Firewall: &atlasv1.Firewall{}}
	f.addPool("192.0.2.10-192.0.2.19")
	f.Update(func(tx store.Tx) error {
		status := atlasv1.VMSnapshotStatus{Resources: size, Network: private}
		atlas.SetCondition(&status.Readiness, meta.ConditionReady, true, "", "")
		return atlas.Snapshots.Create(tx, &atlas.Snapshot{Name: "nightly", Status: status})
	})
	f.create("plain")
	f.create("large", func(s *spec) { s.Image = "large" })
	f.create("restored", func(s *spec) { s.Image, s.Snapshot = "", "nightly" })
	equal(t, "default size", f.vm("plain").Spec.Resources, atlasv1.Resources{CPUMillicores: 1000, MemoryMiB: 1024, DiskMiB: 10240})
	equal(t, "disk for a large image", f.vm("large").Spec.DiskMiB, 20000)
	equal(t, "size from a snapshot", f.vm("restored").Spec.Resources, size)
	f.update("restored", func(s *spec) { *s = spec{Snapshot: "nightly"} })
	equal(t, "generation after applying the manifest again", f.vm("restored").Generation, 1)
	if got := f.vm("restored").Spec.Network; !resource.EqualJSON(got, private) {
		t.Errorf("network from a snapshot = %+v, want %+v", got, private)
	}
	f.create("public", func(s *spec) { s.Image, s.Snapshot, s.Network.AddressPool = "", "nightly", "lan" })
	equal(t, "pool of a restored VM", f.vm("public").Spec.Network.AddressPool, "lan")
}

func TestUpdate(t *testing.T) {
	inRegion(t, []string{"h1"}, func(t *testing.T, f *fixture) {
		f.addPool("192.0.2.10-192.0.2.19")
		manifest := func(s *spec) { *s = spec{Image: "debian", UserData: "secret", SSHKeys: []string{sshKey + "\n"}} }
		f.create("web", manifest)
		f.update("web", func(s *spec) {
			equal(t, "user data for viewers", s.UserData, redacted)
			s.MemoryMiB, s.Restarts, s.Power = 2048, 1, atlasv1.PowerStopped
		})
		before := f.ready("web")
		equal(t, "stored user data", before.Spec.UserData, "secret")
		f.update("web", manifest)
		equal(t, "generation after applying the manifest again", f.vm("web").Generation, before.Generation)

		f.update("web", func(s *spec) { s.Restarts = 2 })
		for path, edit := range map[string]func(*spec){
			"spec.image":               func(s *spec) { s.Image = "other" },
			"spec.hostname":            func(s *spec) { s.Hostname = "other" },
			"spec.userData":            func(s *spec) { s.UserData = "" },
			"spec.streamNode":          func(s *spec) { s.StreamNode = true },
			"spec.network.name":        func(s *spec) { s.Network.Name = "other" },
			"spec.network.addressPool": func(s *spec) { s.Network.AddressPool = "unknown" },
			"spec.diskMiB":             func(s *spec) { s.DiskMiB-- },
			"spec.restarts":            func(s *spec) { s.Restarts = 1 },
		} {
			rejects(t, f.tryUpdate("web", edit), path)
		}
	})
}

func TestDeletionClearsStalled(t *testing.T) {
	inRegion(t, nil, func(t *testing.T, f *fixture) {
		f.create("web")
		f.await("web", "is stalled", isStalled)
		f.stop()
		f.delete("web")
		equal(t, "stalled", isStalled(f.vm("web")), false)
	})
}

func TestForcedRemovalLeaksNothing(t *testing.T) {
	inRegion(t, []string{"h1"}, func(t *testing.T, f *fixture) {
		f.addPool("192.0.2.10-192.0.2.10")
		f.create("web")
		old := f.ready("web")
		f.setReady("h1", false)
		f.delete("web")
		f.reason("web", reasonHostUnreachable, "freehold delete host h1 --force")
		removeFinalizers := func(in *atlasv1.VirtualMachine) {
			in.Metadata = meta.Metadata{ResourceVersion: in.Metadata.ResourceVersion, Finalizers: []string{}}
		}
		req := resource.Request{Name: "web"}
		rejects(t, atlastest.TryUpdate(f.Region, definition, req, removeFinalizers), "metadata.finalizers")
		req.Force = true
		f.must(atlastest.TryUpdate(f.Region, definition, req, removeFinalizers))
		equal(t, "allocation", atlastest.Get(f.Region, atlas.Hosts, "h1").Status.Allocated, atlasv1.Allocation{})

		f.AddHost("h2", atlastest.Capacity(4096))
		f.create("next")
		equal(t, "public address", f.ready("next").Status.PublicIPv4, old.Status.PublicIPv4)
	})
}
