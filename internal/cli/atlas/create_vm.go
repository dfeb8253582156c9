package atlas

import (
	"bytes"
	"context"
	"encoding/base64"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

const maxKeyFile = 1 << 20

func (a *app) createVMCommand() *cobra.Command {
	cmd := vmCommand("Create a virtual machine")
	cmd.Use = "vm NAME --image IMAGE | --cdrom IMAGE | --snapshot SNAPSHOT | --backup BACKUP"
	cmd.Long = `Create a virtual machine. By default it has 1 CPU, 1 GiB of memory, a disk of 10 GiB or its image's
size, and an address from the default pool.

With --cdrom and no --image, the VM gets a blank disk and boots the installer. With --nic, it is only on
bridged networks, unless you also give --network or an address.

A clone of a snapshot or backup has the size and network of the original, a copy of each volume, and
a new identity. To get the original back, use 'freehold restore vm'.

Firewalls, rate limits and other settings need a manifest; see 'freehold explain vm.spec'.`
	cmd.Example = "  freehold create vm web --image debian-13 --ssh-key ~/.ssh/id_ed25519.pub --wait\n" +
		"  freehold create vm db --image debian-13 --cpus 4 --memory 8Gi --disk 100Gi\n" +
		"  freehold create vm nas --cdrom installer --disk 32Gi --nic lan\n" +
		"  freehold create vm db-copy --snapshot before-upgrade"
	var in atlasv1.VirtualMachine
	spec := &in.Spec
	f := cmd.Flags()
	a.nameFlag(cmd, &spec.Image, "image", "Image", "image to boot from: one of your own, or a name from 'freehold catalog', such as debian-13")
	a.nameFlag(cmd, &spec.Snapshot, "snapshot", "VMSnapshot", "VM snapshot to clone")
	a.nameFlag(cmd, &spec.Backup, "backup", "VMBackup", "VM backup to clone")
	a.deviceFlags(cmd, spec)
	cmd.MarkFlagsOneRequired("image", "cdrom", "snapshot", "backup")
	cmd.MarkFlagsMutuallyExclusive("image", "snapshot", "backup")
	resourceFlags(cmd, &spec.Resources)
	a.nameFlag(cmd, &spec.StoragePool, "storage-pool", "StoragePool", "storage pool of the boot disk; default: local, or that of the original of a clone")
	f.BoolVar(&spec.Failover, "failover", false, failoverUsage)
	f.BoolVar(&spec.ManagementAccess, "management-access", false, "let the guest connect to metald on the hosts and to Talos machines in maintenance mode")
	volumes := f.StringSlice("volume", nil, "`name` of an existing volume to attach; may be repeated")
	a.completeFlag(cmd, "volume", "Volume")
	keyFiles := f.StringArray("ssh-key", nil, "`file` of public SSH keys; may be repeated; default: your saved keys")
	f.BoolVar(&spec.NoSavedSSHKeys, "no-saved-ssh-keys", false, "do not default to your saved SSH keys")
	userData := f.String("user-data", "", "`file` of cloud-init user data, or - for standard input")
	f.StringVar(&spec.Network.Name, "network", "", "routed network, within which VMs reach each other on the mesh, or none; default: default")
	a.nameFlag(cmd, &spec.Network.AddressPool, "address-pool", "AddressPool", "pool of the public address, or none; default: the default pool")
	a.nameFlag(cmd, &spec.Network.ReservedAddress, "reserved-address", "ReservedAddress", "reserved address to use as the public address")
	f.StringVar(&spec.Placement.HostSelector, "host-selector", "", "label selector that the host must match")
	f.StringVar(&spec.Placement.Group, "group", "", "spread the VMs of this group over hosts")
	f.BoolVar(&spec.StreamNode, "stream-node", false, "install the agent with cloud-init and enroll the VM as a node")
	labelsFlag(cmd, &in.Metadata.Labels)
	wait := a.waitFlags(cmd, "wait until the VM runs, though the guest may still be booting, and a stream node has enrolled")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) (err error) {
		if spec.SSHKeys, err = a.readSSHKeys("--ssh-key", *keyFiles); err != nil {
			return err
		}
		if err := a.readUserData(*userData, spec); err != nil {
			return err
		}
		for _, name := range *volumes {
			spec.Volumes = append(spec.Volumes, atlasv1.VolumeAttachment{Name: name})
		}
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		created, err := client.VirtualMachines(c).Create(ctx, &in)
		if err != nil {
			return err
		}
		a.Printf("%s created\n", t)
		a.noteNoAddress(&in, created)
		a.noteInstaller(created)
		return wait.forNewVM(ctx, t, spec)
	})
}

// deviceFlags defines the flags for the CD drives, bridged interfaces and hardware of a new VM.
func (a *app) deviceFlags(cmd *cobra.Command, spec *atlasv1.VirtualMachineSpec) {
	f := cmd.Flags()
	f.Func("cdrom", "ISO `image` to put into a CD drive; may be given twice", func(image string) error {
		spec.CDROMs = append(spec.CDROMs, atlasv1.CDROM{Image: image})
		return nil
	})
	f.Func("nic", "interface on a bridged `network`, as NETWORK[,model=MODEL][,mac=MAC]; may be repeated", func(text string) error {
		nic, err := parseNIC(text)
		spec.NICs = append(spec.NICs, nic)
		return err
	})
	f.StringVar(&spec.Hardware.Firmware, "firmware", "", "bios or uefi; default: what the image needs")
	f.BoolVar(&spec.Hardware.SecureBoot, "secure-boot", false, "enforce UEFI Secure Boot with Microsoft's keys")
	hardwareFlags(cmd, &spec.Hardware)
	a.completeFlag(cmd, "cdrom", "Image")
	a.completeFlag(cmd, "nic", "Network")
	cmdutil.CompleteFlag(cmd, "firmware", "bios", "uefi")
}

// readSSHKeys returns the keys in files of the authorized_keys format. It refuses a private key,
// which must not reach the server.
func (a *app) readSSHKeys(flag string, files []string) (keys []string, err error) {
	for _, file := range files {
		name, data, err := a.ReadFile(file, maxKeyFile)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", flag, err)
		}
		if bytes.Contains(data, []byte("PRIVATE KEY")) || bytes.HasPrefix(data, []byte("PuTTY-User-Key-File")) {
			return nil, fmt.Errorf("%s: %s is a private key and was not sent; use the public key, whose name usually ends in .pub", flag, name)
		}
		found := keyLines(data)
		if len(found) == 0 {
			return nil, fmt.Errorf("%s: %s contains no keys", flag, name)
		}
		keys = append(keys, found...)
	}
	return keys, nil
}

// keyLines returns the lines of a key file that are neither blank nor comments.
func keyLines(data []byte) (keys []string) {
	for line := range strings.Lines(string(data)) {
		line = strings.TrimSpace(line)
		if line != "" && line[0] != '#' {
			keys = append(keys, line)
		}
	}
	return keys
}

// readUserData sets the user data from file, if one is named. Binary data, such as gzip, is encoded.
func (a *app) readUserData(file string, spec *atlasv1.VirtualMachineSpec) error {
	if file == "" {
		return nil
	}
	_, data, err := a.ReadFile(file, metalv1.MaxUserData)
	switch {
	case err != nil:
		return fmt.Errorf("--user-data: %w", err)
	case utf8.Valid(data) && !bytes.Contains(data, []byte{0}):
		spec.UserData = string(data)
	default:
		spec.UserDataBase64 = base64.StdEncoding.EncodeToString(data)
	}
	return nil
}
