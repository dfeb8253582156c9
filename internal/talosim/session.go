package talosim

import (
	"context"
	"net/netip"
	"reflect"
	"sync"
	"time"
	"uuid"

	"github.com/cosi-project/runtime/pkg/resource"
	"github.com/cosi-project/runtime/pkg/state"
	cosiserver "github.com/cosi-project/runtime/pkg/state/protobuf/server"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc"
)

// session is the volatile state of one boot of a machine.
type session struct {
	m         *Machine
	ctx       context.Context
	cancel    context.CancelFunc
	wg        sync.WaitGroup
	bootTime  time.Time // on the machine's clock
	startTime time.Time // on the real clock
	bootID    string
	// commands receives requests from the API. The first one ends the session.
	commands chan command

	res   state.State
	cosi  *cosiserver.State
	putMu sync.Mutex
	// statusMu is held from reading the stage until it is published.
	statusMu sync.Mutex
	events   *ring[event]
	logs     *serviceLogs

	// streamCtx bounds streaming RPCs. A graceful shutdown cancels it before ctx.
	streamCtx     context.Context
	cancelStreams context.CancelFunc

	identityMu sync.Mutex
	identity   apidIdentity
	// bootKubernetesCA is the Kubernetes CA that the machine had when it got its first identity.
	bootKubernetesCA string

	apiMu     sync.Mutex
	api       *grpc.Server
	apiClosed bool
	kubeUp    sync.Once
	// etcdMu makes a change to both the membership and the data directory atomic.
	etcdMu sync.Mutex

	// Guarded by Machine.mu.
	cluster            *cluster
	cfg                config.Provider
	cfgRev             int
	rollback           *time.Timer
	nodeID             string
	hostname           string
	stage              runtime.MachineStage
	ready              bool
	services           []*service
	trustd             bool
	apid               bool
	etcd               uint64 // the ID of the running member, or 0
	ended              bool
	stopping           bool
	bootstrapRequested bool
	// recoverRequested makes the requested bootstrap start from the uploaded snapshot.
	recoverRequested bool
	etcdLeft         bool

	// Images of the running components, or "" if they are stopped. They can lag the config.
	kubeletImage, apiserverImage string
	// kubeletHangs is true if the HangKubelet fault was active when the kubelet started.
	kubeletHangs bool
	// nodeSeen and nodeReady describe the Node as the machine last read it.
	nodeSeen, nodeReady bool
}

func newSession(m *Machine) *session {
	s := &session{
		m: m, bootTime: m.now(), startTime: time.Now(), bootID: uuid.New().String(), commands: make(chan command, 1),
		events: &ring[event]{limit: maxEvents}, logs: &serviceLogs{rings: map[string]*ring[string]{}},
		stage: runtime.MachineStageBooting,
	}
	s.ctx, s.cancel = context.WithCancel(m.ctx)
	s.streamCtx, s.cancelStreams = context.WithCancel(s.ctx)
	s.res, s.cosi = newResources(m.sim.meta)
	m.mu.Lock()
	s.hostname = stableHostname(m.rec.UUID)
	m.session = s
	m.mu.Unlock()
	m.log.Debug("power on", "boot", s.bootID)
	return s
}

// end stops the session abruptly, like a power loss, and waits for its goroutines.
func (s *session) end() {
	defer s.m.setVIP(netip.Addr{})
	s.m.mu.Lock()
	s.ended = true
	s.m.mu.Unlock()
	s.cancelRollback()
	s.cancel()
	s.events.close()
	s.logs.close()
	if server := s.takeAPI(); server != nil {
		s.killAPI(server)
	}
	s.wg.Wait()
	s.m.mu.Lock()
	s.m.session = nil
	s.m.mu.Unlock()
	s.m.log.Debug("power off", "boot", s.bootID)
	if s.cluster != nil {
		s.cluster.notify.broadcast()
	}
	s.m.notify.broadcast()
}

func (s *session) currentStage() runtime.MachineStage {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return s.stage
}

func (s *session) setStage(stage runtime.MachineStage) { s.setStageBy("", stage) }

// setStageBy enters a stage and publishes it on behalf of actor. If a [PowerLoss] fault is set for
// that stage, it clears the fault and cancels the session.
func (s *session) setStageBy(actor string, stage runtime.MachineStage) {
	s.statusMu.Lock() // Otherwise publishStatus could announce the stage first, without the actor.
	s.m.mu.Lock()
	s.stage = stage
	if f, ok := s.m.faults[PowerLoss]; ok && f.Stage == stage.String() {
		delete(s.m.faults, PowerLoss)
		s.cancel()
	}
	s.m.mu.Unlock()
	s.publishStatusLocked(actor)
	s.statusMu.Unlock()
	s.m.changed()
}

// publishStatus recomputes readiness and publishes the machine's status, if it changed.
func (s *session) publishStatus() {
	s.statusMu.Lock()
	defer s.statusMu.Unlock()
	s.publishStatusLocked("")
}

func (s *session) publishStatusLocked(actor string) {
	unmet := s.unmetConditions()
	s.m.mu.Lock()
	stage := s.stage
	s.ready = len(unmet) == 0
	s.m.mu.Unlock()
	r := runtime.NewMachineStatus()
	r.TypedSpec().Stage = stage
	r.TypedSpec().Status.Ready = len(unmet) == 0
	r.TypedSpec().Status.UnmetConditions = unmet
	if !s.put(r) {
		return
	}
	ev := &machineapi.MachineStatusEvent{
		Stage:  machineapi.MachineStatusEvent_MachineStage(stage),
		Status: &machineapi.MachineStatusEvent_MachineStatus{Ready: len(unmet) == 0},
	}
	for _, u := range unmet {
		ev.Status.UnmetConditions = append(ev.Status.UnmetConditions,
			&machineapi.MachineStatusEvent_MachineStatus_UnmetCondition{Name: u.Name, Reason: u.Reason})
	}
	s.emit(actor, ev)
}

// put creates or updates a resource and reports whether it changed.
func (s *session) put(r resource.Resource) bool {
	s.putMu.Lock()
	defer s.putMu.Unlock()
	ctx := context.Background()
	old, err := s.res.Get(ctx, r.Metadata())
	if state.IsNotFoundError(err) {
		err = s.res.Create(ctx, r)
	} else if err == nil {
		if reflect.DeepEqual(old.Spec(), r.Spec()) {
			return false
		}
		r.Metadata().SetVersion(old.Metadata().Version())
		r.Metadata().SetCreated(old.Metadata().Created())
		err = s.res.Update(ctx, r)
	}
	if err != nil {
		s.m.log.Error("failed to publish simulated resource", "resource", r.Metadata().String(), "error", err)
	}
	return err == nil
}

// drop deletes a resource if it exists.
func (s *session) drop(md resource.Pointer) {
	s.putMu.Lock()
	defer s.putMu.Unlock()
	if err := s.res.Destroy(context.Background(), md); err != nil && !state.IsNotFoundError(err) {
		s.m.log.Error("failed to delete simulated resource", "resource", md.ID(), "error", err)
	}
}
