package talosim

import (
	"errors"
	"net/netip"
	"slices"
	"time"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"

	"freehold.dev/freehold/internal/cloud/talos"
)

// run boots the machine whenever it is powered on, until it is removed or the Sim is closed.
func (m *Machine) run() {
	defer close(m.done)
	defer m.cancel()
	for range m.notify.changes(m.ctx) {
		for m.ctx.Err() == nil && !m.off() {
			m.boot()
		}
	}
}

// boot runs one session and returns when the machine reboots or powers off.
func (m *Machine) boot() {
	m.update(func(r *record) { r.Boots++ })
	s := newSession(m)
	defer s.end()
	slow, _ := m.fault(SlowBoot) // Delay is zero without the fault.
	if !sleep(s.ctx, m.sim.timing.Boot+slow.Delay) {
		return
	}
	// PowerOff may have been called before there was a session for it to cancel.
	if m.off() {
		return
	}
	s.emit("", &machineapi.SequenceEvent{Sequence: "boot", Action: machineapi.SequenceEvent_START})
	if s.installStaged() {
		return // Reboot after a staged upgrade.
	}
	m.setVIP(netip.Addr{})
	m.update((*record).applyUserData)
	if config := m.Config(); config != nil {
		cfg, err := configloader.NewFromBytes(config)
		if err != nil {
			m.log.Error("failed to parse the stored machine config", "error", err)
			<-s.ctx.Done()
			return
		}
		m.configureAddress(talos.StaticAddresses(cfg))
		s.bootConfigured(cfg)
	} else {
		m.configureAddress(nil)
		s.bootMaintenance()
	}
	if cmd, ok := s.awaitCommand(); ok {
		s.execute(cmd)
	}
}

// applyUserData installs the user data as the config if the disk has none.
func (r *record) applyUserData() {
	configured := r.Disk != nil && r.Disk.Config != nil
	if configured || r.UserData == "" {
		return
	}
	if r.Disk == nil {
		r.Disk = &disk{TalosVersion: r.TalosVersion, Schematic: r.Schematic}
	}
	r.Disk.Config = []byte(r.UserData)
	r.Disk.NodeID = newNodeID()
}

// awaitCommand waits for the command that ends this boot. It returns false on power loss.
func (s *session) awaitCommand() (command, bool) {
	crashAt := s.startTime.Add(s.m.sim.timing.Boot + s.m.sim.timing.Crash)
	for {
		changed := s.m.notify.wait()
		var crash <-chan time.Time
		if _, ok := s.m.fault(CrashLoop); ok {
			crash = time.After(time.Until(crashAt))
		}
		select {
		case <-s.ctx.Done():
			return command{}, false
		case cmd := <-s.commands:
			return cmd, true
		case <-crash:
			return command{kind: commandCrash}, true
		case <-changed:
		}
	}
}

// execute runs the Talos sequence for cmd, after which the session ends.
func (s *session) execute(cmd command) {
	switch cmd.kind {
	case commandCrash:
		s.logf("kernel", "Kernel panic - not syncing: Fatal exception in interrupt")
	case commandInstall:
		s.install(cmd)
	case commandReboot:
		s.startSequence(cmd, "reboot", runtime.MachineStageRebooting)
		s.stopEverything(cmd)
		s.finishSequence(cmd, "reboot")
	case commandShutdown:
		s.startSequence(cmd, "shutdown", runtime.MachineStageShuttingDown)
		s.stopEverything(cmd)
		s.finishSequence(cmd, "shutdown")
		s.m.update(func(r *record) { r.Off = true })
	case commandUpgrade:
		s.upgrade(cmd)
	case commandReset:
		s.reset(cmd)
	}
}

// install writes the config to disk, installing Talos first if necessary, and reboots.
func (s *session) install(cmd command) {
	s.startSequence(cmd, "install", runtime.MachineStageInstalling)
	s.closeAPI()
	s.m.mu.Lock()
	installed := s.m.rec.Disk != nil
	s.m.mu.Unlock()
	if !installed && cmd.device == "" {
		// The config was only in memory, so the machine returns to maintenance mode.
		s.failSequence(cmd, "install", errors.New("install disk: no such file or directory"))
		return
	}
	if !installed && !sleep(s.ctx, s.m.sim.timing.Install) {
		return
	}
	s.m.update(func(r *record) {
		if r.Disk == nil {
			r.Disk = &disk{TalosVersion: cmd.version, Schematic: cmd.schematic, Device: cmd.device}
		}
		if r.Disk.NodeID == "" {
			r.Disk.NodeID = newNodeID()
		}
		r.Disk.Config = cmd.config
	})
	s.setStage(runtime.MachineStageRebooting)
}

func (s *session) stopEverything(cmd command) {
	s.phase(cmd, "stopEverything", "stopAllServices", func() {
		s.stopServices()
		sleep(s.ctx, s.m.sim.timing.Shutdown)
	})
}

// finishSequence emits the sequence's STOP event and closes the API.
func (s *session) finishSequence(cmd command, sequence string) {
	s.emit(cmd.actor, &machineapi.SequenceEvent{Sequence: sequence, Action: machineapi.SequenceEvent_STOP})
	s.closeAPI()
}

// reset wipes the disk and then reboots or powers off. A graceful reset first drains the node and
// leaves etcd.
func (s *session) reset(cmd command) {
	s.startSequence(cmd, "reset", runtime.MachineStageResetting)
	if cmd.graceful && s.cluster != nil {
		s.phase(cmd, "drain", "cordonAndDrainNode", s.drain)
		var err error
		s.phase(cmd, "leave", "leaveEtcd", func() { err = s.leaveEtcd() })
		if err != nil {
			s.failSequence(cmd, "reset", err)
			return
		}
	}
	s.stopEverything(cmd)
	s.phase(cmd, "reset", "resetSystemDisk", func() {
		sleep(s.ctx, s.m.sim.timing.Wipe)
	})
	if s.ctx.Err() != nil {
		return // The power failed before the wipe.
	}
	s.wipe(cmd)
	if s.cluster != nil {
		s.cluster.discardIfOrphaned()
	}
	s.finishSequence(cmd, "reset")
}

// wipe erases the partitions that cmd selects, and marks the machine as off unless cmd asks for a
// reboot.
func (s *session) wipe(cmd command) {
	s.etcdMu.Lock()
	defer s.etcdMu.Unlock()
	mounts := slices.DeleteFunc(s.userMounts(), func(mount string) bool { return slices.Contains(cmd.wipeMounts, mount) })
	s.m.update(func(rec *record) {
		rec.Resets++
		switch {
		case rec.Disk == nil:
		case cmd.wipeState && cmd.wipeEphemeral:
			rec.Leftovers = slices.DeleteFunc(slices.Clone(rec.Disk.Volumes), func(dir string) bool { return outside(mounts, dir) })
			rec.Disk = nil
		case cmd.wipeState:
			rec.Disk.Config = nil
			rec.Disk.NodeID = ""
		case cmd.wipeEphemeral:
			rec.Disk.EtcdMember = 0
			rec.Disk.EtcdUpload = nil
			rec.Disk.Volumes = slices.DeleteFunc(slices.Clone(rec.Disk.Volumes), func(dir string) bool { return outside(mounts, dir) })
		}
		rec.Off = !cmd.reboot
	})
}

func (m *Machine) off() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.rec.Off
}

func (s *session) startSequence(cmd command, name string, stage runtime.MachineStage) {
	s.logf("machined", "%s sequence: started", name)
	s.emit(cmd.actor, &machineapi.SequenceEvent{Sequence: name, Action: machineapi.SequenceEvent_START})
	s.setStageBy(cmd.actor, stage)
}

// phase runs do as a phase with a single task, and emits the surrounding events.
func (s *session) phase(cmd command, name, task string, do func()) {
	s.emit(cmd.actor, &machineapi.PhaseEvent{Phase: name, Action: machineapi.PhaseEvent_START})
	s.emit(cmd.actor, &machineapi.TaskEvent{Task: task, Action: machineapi.TaskEvent_START})
	do()
	s.emit(cmd.actor, &machineapi.TaskEvent{Task: task, Action: machineapi.TaskEvent_STOP})
	s.emit(cmd.actor, &machineapi.PhaseEvent{Phase: name, Action: machineapi.PhaseEvent_STOP})
}
