package talosim

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"uuid"

	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Machine is one simulated machine.
type Machine struct {
	sim       *Sim
	addr      atomic.Pointer[netip.Addr]
	log       *slog.Logger
	talosPort *tcpPort
	kubePort  *tcpPort
	ctx       context.Context
	cancel    context.CancelFunc
	done      chan struct{}

	addrMu sync.Mutex // serializes changes of the addresses
	vip    netip.Addr

	saveMu  sync.Mutex
	mu      sync.Mutex
	rec     *record
	faults  map[FaultKind]Fault
	link    linkState
	session *session
	removed bool
	notify  notifier
}

func newMachine(s *Sim, r *record) (*Machine, error) {
	m := &Machine{
		sim:       s,
		log:       s.log.With("machine", r.Address.String()),
		talosPort: newTCPPort(s.listen, r.Address, TalosPort),
		kubePort:  newTCPPort(s.listen, r.Address, KubernetesPort),
		rec:       r,
		faults:    map[FaultKind]Fault{},
	}
	for _, port := range []uint16{TalosPort, KubernetesPort} {
		if !portFree(r.Address, port) {
			return nil, fmt.Errorf("%s:%d: %w", r.Address, port, syscall.EADDRINUSE)
		}
	}
	m.addr.Store(new(r.Address))
	m.ctx, m.cancel = context.WithCancel(s.ctx)
	m.done = make(chan struct{})
	return m, nil
}

// destroy stops the machine permanently and disables further saves.
func (m *Machine) destroy() {
	m.mu.Lock()
	m.removed = true
	m.mu.Unlock()
	m.cancel()
	<-m.done
}

// Address returns the machine's current address: the static one in its config, or else its lease.
func (m *Machine) Address() netip.Addr { return *m.addr.Load() }

// State is a machine's internal state, which is available even if its API is unreachable.
type State struct {
	Address netip.Addr `json:"address"`
	UUID    string     `json:"uuid"`
	MAC     string     `json:"mac"`
	// Stage is the Talos machine stage, or "off".
	Stage string `json:"stage"`
	Ready bool   `json:"ready"`
	// Role is "controlplane", "worker", or "" without a config.
	Role         string `json:"role,omitempty"`
	Hostname     string `json:"hostname"`
	TalosVersion string `json:"talosVersion"`
	Installed    bool   `json:"installed"`
	// SystemDisk is the path of the disk that Talos is installed on.
	SystemDisk string `json:"systemDisk,omitempty"`
	Schematic  string `json:"schematic,omitempty"`
	// Cluster is a fingerprint that identifies the cluster.
	Cluster     string `json:"cluster,omitempty"`
	ClusterName string `json:"clusterName,omitempty"`
	// Endpoint is the cluster endpoint in the active config.
	Endpoint string `json:"endpoint,omitempty"`
	// EtcdMember is the hexadecimal ID of the etcd member whose data is on the disk.
	EtcdMember string `json:"etcdMember,omitempty"`
	BootID     string `json:"bootId,omitempty"`
	Boots      int    `json:"boots"`
	Applies    int    `json:"applies"`
	Resets     int    `json:"resets"`
	// QuorumLosses counts the times that a requested reboot, shutdown, reset or upgrade of this
	// machine cost a multi-member etcd cluster its quorum.
	QuorumLosses int     `json:"quorumLosses,omitempty"`
	Faults       []Fault `json:"faults,omitempty"`
}

// State returns the machine's current state.
func (m *Machine) State() State {
	faults := m.Faults()
	m.mu.Lock()
	defer m.mu.Unlock()
	st := State{
		Address: m.Address(), UUID: m.rec.UUID, MAC: m.rec.MAC, Stage: "off", TalosVersion: m.versionLocked(), Installed: m.rec.Disk != nil,
		Boots: m.rec.Boots, Applies: m.rec.Applies, Resets: m.rec.Resets, Faults: faults,
		QuorumLosses: m.rec.QuorumLosses, SystemDisk: m.rec.systemDisk(), Schematic: m.rec.schematic(),
	}
	if m.rec.Disk != nil && m.rec.Disk.EtcdMember != 0 {
		st.EtcdMember = fmt.Sprintf("%016x", m.rec.Disk.EtcdMember)
	}
	if s := m.session; s != nil {
		st.Stage = s.stage.String()
		st.Ready = s.ready
		st.BootID = s.bootID
		st.Hostname = s.hostname
		if s.cfg != nil && s.cluster != nil {
			st.Role = s.cfg.Machine().Type().String()
			st.Cluster = s.cluster.id
			st.ClusterName = s.cfg.Cluster().Name()
			st.Endpoint = s.cfg.Cluster().Endpoint().String()
		}
	}
	return st
}

// EtcdVoters returns the IDs of the voting members of the machine's cluster, in the format of
// [State.EtcdMember]. It returns none unless the machine has booted with a config.
func (m *Machine) EtcdVoters() (ids []string) {
	if v, ok := m.view(); ok {
		for _, member := range voters(v.cluster.memberList()) {
			ids = append(ids, fmt.Sprintf("%016x", member.ID))
		}
	}
	return ids
}

// version returns the installed Talos version, or that of the boot image if none is installed.
func (m *Machine) version() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.versionLocked()
}

func (m *Machine) versionLocked() string {
	if m.rec.Disk != nil {
		return m.rec.Disk.TalosVersion
	}
	return m.rec.TalosVersion
}

// Config returns the machine config on the disk, or nil if there is none.
func (m *Machine) Config() []byte {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.rec.Disk == nil {
		return nil
	}
	return m.rec.Disk.Config
}

// PowerOn boots the machine if it is off. It does not wait for the boot.
func (m *Machine) PowerOn() {
	m.update(func(r *record) { r.Off = false })
	m.notify.broadcast()
}

// PowerCycle reboots the machine without a graceful shutdown. It does not wait for the reboot.
func (m *Machine) PowerCycle() {
	m.mu.Lock()
	s := m.session
	m.mu.Unlock()
	if s != nil {
		s.cancel()
	}
}

// PowerOff cuts the power. The machine stays off until PowerOn, even across simulator restarts.
func (m *Machine) PowerOff() {
	m.update(func(r *record) { r.Off = true })
	m.PowerCycle()
}

// BlankDisk power-cycles the machine and replaces its system disk with an empty one.
func (m *Machine) BlankDisk() {
	m.update(func(r *record) { r.Disk = nil })
	m.PowerCycle()
	m.sim.discardOrphans()
}

type commandKind int

const (
	commandCrash commandKind = iota
	commandInstall
	commandReboot
	commandShutdown
	commandReset
	commandUpgrade
)

// command is a request for a sequence that ends the current boot.
type command struct {
	kind  commandKind
	actor string
	// install
	config []byte
	device string // empty if the install disk does not exist
	// reset
	graceful, reboot, wipeState, wipeEphemeral bool
	wipeMounts                                 []string // of user volumes
	// install and upgrade
	version, schematic string
	staged             bool
}

func newActorID() string { return uuid.New().String() }

// submit queues a command. It fails if one is already queued.
func (s *session) submit(c command) error {
	select {
	case s.commands <- c:
		return nil
	default:
		return status.Error(codes.FailedPrecondition, "locked: another sequence is in progress")
	}
}

// view is a snapshot of a machine as the rest of its cluster sees it.
type view struct {
	m        *Machine
	cluster  *cluster
	addr     netip.Addr
	hostname string
	nodeID   string
	role     machine.Type
	version  string
	// online is true if other machines can reach this one.
	online bool
	// trustd has the CA and the token for worker certificates. It is nil if trustd is not running.
	trustd configdoc.Security
	// etcd is the ID of the running member, or 0.
	etcd    uint64
	stage   runtime.MachineStage
	session *session
	// Images of the running components, or "" if they are stopped. They can lag the config.
	kubeletImage, apiserverImage string
}

// view returns a snapshot of the machine, or false if it has not booted with a config.
func (m *Machine) view() (view, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.session
	if s == nil || s.cluster == nil {
		return view{}, false
	}
	v := view{
		m: m, cluster: s.cluster, addr: m.Address(), hostname: s.hostname, nodeID: s.nodeID,
		role: s.cfg.Machine().Type(), version: m.versionLocked(), online: m.link == linkUp && !s.ended,
		etcd: s.etcd, stage: s.stage, session: s,
		kubeletImage: s.kubeletImage, apiserverImage: s.apiserverImage,
	}
	_, hangs := m.faults[HangKubelet]
	_, cutOff := m.faults[LoseKubernetesAPI]
	if cutOff || (hangs && s.kubeletHangs) {
		v.kubeletImage = "" // To the cluster, a kubelet that does not report is a stopped one.
	}
	if s.trustd {
		v.trustd = s.cfg.Machine().Security()
	}
	return v, true
}

// changed notifies waiters on this machine and on its cluster.
func (m *Machine) changed() {
	m.mu.Lock()
	var c *cluster
	if m.session != nil {
		c = m.session.cluster
	}
	m.mu.Unlock()
	m.notify.broadcast()
	if c != nil {
		c.notify.broadcast()
	}
}

func (m *Machine) etcdMemberID() uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.rec.Disk == nil {
		return 0
	}
	return m.rec.Disk.EtcdMember
}

func (m *Machine) setEtcdMemberID(id uint64) {
	m.updateDisk(func(d *disk) { d.EtcdMember = id })
}

func (m *Machine) save() error {
	m.saveMu.Lock()
	defer m.saveMu.Unlock()
	m.mu.Lock()
	r := *m.rec
	if r.Disk != nil {
		d := *r.Disk
		r.Disk = &d
	}
	removed := m.removed
	m.mu.Unlock()
	if removed {
		return nil
	}
	return m.sim.dir.save(machinesDir, r.Address.String(), &r)
}

// update modifies the machine's record under m.mu and persists it. A failure to save is logged.
func (m *Machine) update(change func(*record)) {
	m.mu.Lock()
	change(m.rec)
	m.mu.Unlock()
	if err := m.save(); err != nil {
		m.log.Error("failed to save simulated machine", "error", err)
	}
}

// updateDisk is like update, but calls change only if Talos is installed.
func (m *Machine) updateDisk(change func(*disk)) {
	m.update(func(r *record) {
		if r.Disk != nil {
			change(r.Disk)
		}
	})
}
