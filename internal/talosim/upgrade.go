package talosim

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/compatibility"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Upgrade implements the machine API. The target version is the tag of the installer image. Success
// means only that the image and etcd checks passed; the installation can still fail.
func (*machineService) Upgrade(ctx context.Context, in *machineapi.UpgradeRequest) (*machineapi.UpgradeResponse, error) {
	s := sessionFrom(ctx)
	tag, err := s.m.pullInstaller(in.GetImage())
	if err != nil {
		return nil, status.Errorf(codes.Unknown, "error validating installer image %q: %s", in.GetImage(), err)
	}
	if s.machineType().IsControlPlane() && !in.GetForce() {
		if err := s.cluster.validateForUpgrade(); err != nil {
			return nil, status.Errorf(codes.Unknown, "error validating etcd for upgrade: %s", err)
		}
	}
	cmd := command{kind: commandUpgrade, actor: newActorID(), version: tag, schematic: schematicOf(in.GetImage()), staged: in.GetStage()}
	if err := s.submit(cmd); err != nil {
		return nil, err
	}
	return &machineapi.UpgradeResponse{Messages: []*machineapi.Upgrade{{Ack: "Upgrade request received", ActorId: cmd.actor}}}, nil
}

// pullImage simulates a pull. It fails if ref has no version tag or [UnknownImage] is active.
func (m *Machine) pullImage(ref string) error {
	if _, ok := imageTag(ref); ok {
		if _, unknown := m.fault(UnknownImage); !unknown {
			return nil
		}
	}
	return fmt.Errorf("failed to pull image %q: failed to resolve reference %[1]q: %[1]s: not found", ref)
}

// pullInstaller returns the version of an installer image. Installers exist for every release that
// the machinery module supports.
func (m *Machine) pullInstaller(ref string) (string, error) {
	if err := m.pullImage(ref); err != nil {
		return "", err
	}
	tag, _ := imageTag(ref)
	v, err := compatibility.ParseTalosVersion(&machineapi.VersionInfo{Tag: tag})
	if err != nil || !strings.Contains(ref, "installer") {
		return "", errors.New(`exec: "/bin/installer": stat /bin/installer: no such file or directory`)
	}
	// An upgrade from a version to itself fails only if the machinery module does not support it.
	if err := v.UpgradeableFrom(v); err != nil {
		return "", fmt.Errorf("failed to pull image %q: failed to resolve reference %[1]q: %[1]s: not found", ref)
	}
	return tag, nil
}

// validateForUpgrade returns an error if etcd cannot safely have a member restarted.
func (c *cluster) validateForUpgrade() error {
	views := c.views()
	members := c.memberList()
	if !c.hasQuorum(views) {
		return errNoQuorum
	}
	if len(members) == 2 {
		return fmt.Errorf("etcd member count(%d) is insufficient to maintain quorum if upgrade commences", len(members))
	}
	for _, m := range members {
		if !memberUp(views, m.ID) {
			return fmt.Errorf("etcd member %016x is not healthy; all members must be healthy to perform an upgrade: %w", m.ID, errNoQuorum)
		}
	}
	return nil
}

// upgrade installs a Talos version and reboots into it. A staged upgrade defers the installation to
// the next boot.
func (s *session) upgrade(cmd command) {
	name := "upgrade"
	if cmd.staged {
		name = "stageUpgrade"
		s.m.updateDisk(func(d *disk) { d.StagedVersion, d.StagedSchematic = cmd.version, cmd.schematic })
	}
	s.startSequence(cmd, name, runtime.MachineStageUpgrading)
	if !cmd.staged {
		s.phase(cmd, "drain", "cordonAndDrainNode", s.drain)
	}
	s.phase(cmd, "stopServices", "stopServicesForUpgrade", func() {
		s.stopServices()
		sleep(s.ctx, s.m.sim.timing.Shutdown)
	})
	if !cmd.staged {
		var err error
		s.phase(cmd, "upgrade", "upgrade", func() { err = s.runInstaller(cmd.version, cmd.schematic) })
		if err != nil {
			s.failSequence(cmd, name, err)
			return
		}
	}
	s.phase(cmd, "kexec", "kexecPrepare", func() { s.setStageBy(cmd.actor, runtime.MachineStageRebooting) })
	s.finishSequence(cmd, name)
}

// installStaged runs a staged upgrade and reports whether there was one. If so, the machine must
// reboot, even if the upgrade failed.
func (s *session) installStaged() bool {
	var version, schematic string
	s.m.updateDisk(func(d *disk) {
		version, schematic = d.StagedVersion, d.StagedSchematic
		d.StagedVersion = ""
	})
	if version == "" {
		return false
	}
	s.setStage(runtime.MachineStageInstalling)
	if err := s.runInstaller(version, schematic); err != nil {
		s.m.log.Info("staged upgrade failed", "version", version, "error", err)
	}
	return true
}

// runInstaller checks version compatibility and writes the new version to disk.
func (s *session) runInstaller(tag, schematic string) error {
	if !sleep(s.ctx, s.m.sim.timing.Install) {
		return s.ctx.Err()
	}
	host, err := compatibility.ParseTalosVersion(&machineapi.VersionInfo{Tag: s.m.version()})
	if err != nil {
		return fmt.Errorf("parse the running version: %w", err)
	}
	next, err := compatibility.ParseTalosVersion(&machineapi.VersionInfo{Tag: tag})
	if err != nil {
		return fmt.Errorf("parse installer version %q: %w", tag, err)
	}
	if err := next.UpgradeableFrom(host); err != nil {
		s.kmsgf("pre-flight checks failed: %s", err)
		return errors.New("task failed: exit code 1")
	}
	if f, broken := s.m.fault(FailUpgrade); broken {
		s.kmsgf("installation failed: %s", f.Reason)
		return errors.New("task failed: exit code 1")
	}
	s.m.updateDisk(func(d *disk) { d.TalosVersion, d.Schematic = tag, schematic })
	return nil
}

// failSequence reports a fatal sequence error. As in Talos, the machine then reboots.
func (s *session) failSequence(cmd command, sequence string, err error) {
	s.logf("machined", "%s sequence: failed", sequence)
	s.emit(cmd.actor, &machineapi.SequenceEvent{
		Sequence: sequence, Action: machineapi.SequenceEvent_NOOP,
		Error: &common.Error{Code: common.Code_FATAL, Message: "sequence failed: " + err.Error()},
	})
	s.setStageBy(cmd.actor, runtime.MachineStageRebooting)
	s.closeAPI()
}
