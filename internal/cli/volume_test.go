package cli

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

func TestVolumeCommands(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		expect := func(state atlasv1.VolumeState, host string, sizeMiB int64) {
			t.Helper()
			if got := atlastest.Get(r, atlas.Volumes, "data").Status; got.State != state || got.Host != host || got.SizeMiB != sizeMiB {
				t.Fatalf("status = %+v, want %s on %s with %d MiB", got, state, host, sizeMiB)
			}
		}
		has(t, s.fails("create", "volume", "data", "--size", "1GiB", "--vm", "missing"), "--vm", "not found")
		has(t, s.ok("create", "volume", "data", "--size", "1GiB", "--wait"), "has 1.0 GiB")
		s.ok("create", "volume", "logs", "--size", "1GiB")
		has(t, s.ok("__complete", "create", "vm", "db", "--volume", ""), "data\nlogs\n")
		has(t, s.transcript("create vm db --image debian --host-selector freehold.dev/host=h1 --volume data --volume logs --wait"), "HARDDISK_data", "HARDDISK_logs")
		s.ok("create", "vm", "web", "--image", "debian", "--host-selector", "freehold.dev/host=h2", "--wait")
		has(t, s.ok("describe", "vm", "db"), "Volumes:", "Attached")
		has(t, s.ok("describe", "storage-pool", "local"), "logs")
		has(t, s.fails("attach", "volume", "data", "--vm", "web"), `in use by virtual machine "db"`)
		has(t, s.fails("detach", "volume", "data", "--vm", "web"), "VM db, not web")

		s.ok("resize", "volume", "data", "--size", "2GiB", "--wait")
		expect(atlasv1.VolumeAttached, "h1", 2048)
		has(t, s.fails("resize", "volume", "data", "--size", "1GiB"), "cannot shrink")

		// A mounted volume stays attached; attaching it again cancels the detachment.
		id := atlastest.Get(r, atlas.Volumes, "data").Status.ID
		r.Host("h1").MountVolume(id, "/srv")
		has(t, s.fails("detach", "volume", "data", "--wait", "--timeout", "10s"), "timed out", "/srv")
		s.ok("attach", "volume", "data", "--vm", "db", "--wait")
		expect(atlasv1.VolumeAttached, "h1", 2048)
		r.Host("h1").MountVolume(id, "")
		s.ok("detach", "volume", "data", "--wait")
		expect(atlasv1.VolumeDetached, "h1", 2048)
		want(t, s.ok("detach", "volume", "data"), "volume/data is not attached")

		// The waits do not need a VM that is ready.
		host, vmID := onHost(r, "web")
		host.PowerOff(vmID)
		s.ok("wait", "vm/web", "--for=stopped")
		s.ok("attach", "volume", "data", "--vm", "web", "--wait")
		expect(atlasv1.VolumeAttached, "h2", 2048)
		s.ok("detach", "volume", "data", "--wait")
		expect(atlasv1.VolumeDetached, "h2", 2048)

		s.okLine("create storage-pool fast --wait")
		has(t, s.okLine("migrate volume data --storage-pool fast --wait"), "volume/data is in storage pool fast")
		has(t, s.fails("migrate", "volume", "logs", "--storage-pool", "fast"), "detach")
		has(t, s.okLine("migrate vm db --storage-pool fast --wait"), "virtual-machine/db has its boot disk in storage pool fast")
		has(t, s.fails("migrate", "vm", "db", "--storage-pool", "none"), "none")
		has(t, s.fails("migrate", "vm", "db", "--storage-pool", "local", "--to", "h1"), "cannot be combined")

		// Detaching also withdraws an attachment that cannot succeed.
		has(t, s.fails("create", "volume", "huge", "--size", "15TiB", "--vm", "db", "--wait"), "cannot take the volume")
		s.ok("detach", "volume", "huge", "--wait")
		has(t, s.transcript("delete vm db"), "The volumes of VM db are kept: logs\n")
		s.ok("delete", "volume", "logs", "huge")
	})
}

func TestCephKeyIsReadFromAFile(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		key := strings.Repeat("A", 38) + "=="
		keyring := "[client.freehold]\n\tkey = " + key + "\n\tcaps mon = \"allow r\"\n"
		const create = "create storage-pool ceph --ceph-monitors 192.0.2.1,192.0.2.2 --ceph-pool vms --ceph-user client.freehold"
		for _, content := range []string{key, key + "\n", keyring} {
			s.file("key", content)
			has(t, s.okLine(create+" --ceph-key-file key --dry-run=client -o yaml"), "driver: ceph", "- 192.0.2.2", "key: "+key, "user: freehold")
		}
		s.file("empty", "")
		s.file("several", keyring+keyring)
		s.refuses(map[string]string{
			create:                              "ceph-key-file",
			create + " --ceph-key-file empty":   "exactly one key",
			create + " --ceph-key-file several": "exactly one key",
		})
	})
}

func TestManifestDetachesOnlyVolumesThatItHasManaged(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		apply := func(fields string, wantVolumes int) {
			t.Helper()
			s.ok(s.applying("", "{kind: VirtualMachine, metadata: {name: db}, spec: {image: debian"+fields+"}}")...)
			if got := atlastest.Get(r, atlas.VMs, "db").Spec.Volumes; len(got) != wantVolumes {
				t.Fatalf("the VM has the volumes %v, want %d", got, wantVolumes)
			}
		}
		apply("", 0)
		s.ok("create", "volume", "data", "--size", "1GiB", "--vm", "db")
		apply("", 1)
		apply(", volumes: [{name: data}]", 1)
		apply("", 0)
	})
}
