package talosim

import (
	"slices"
	"strings"
	"time"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/v1alpha1"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// Service states, as Talos reports them.
const (
	stateWaiting   = "Waiting"
	statePreparing = "Preparing"
	stateRunning   = "Running"
	stateFinished  = "Finished"
	stateFailed    = "Failed"
)

// service is the state of a Talos system service.
type service struct {
	id        string
	state     string
	healthy   bool
	health    string
	healthAt  time.Time
	history   []*machineapi.ServiceEvent
	unchecked bool
}

// baseServices run on every machine, including in maintenance mode.
var baseServices = []string{"machined", "auditd", "syslogd", "udevd", "containerd", "dashboard"}

// uncheckedServices have no health check in Talos.
var uncheckedServices = []string{"auditd", "dashboard", "syslogd"}

// startupLogs holds the line that each service logs when it starts.
var startupLogs = map[string]string{
	"apid":       "started apid on :50000",
	"auditd":     "audit daemon started",
	"containerd": "containerd successfully booted in 0.052s",
	"cri":        "Start cri plugin; containerd successfully booted in 0.094s",
	"dashboard":  "dashboard started on tty2",
	"etcd":       "ready to serve client requests",
	"kubelet":    "Started kubelet",
	"syslogd":    "listening on /dev/log",
	"trustd":     "started trustd on :50001",
	"udevd":      "Starting systemd-udevd",
}

func (s *service) running() bool { return s.state == stateRunning }

func (s *service) info() *machineapi.ServiceInfo {
	info := &machineapi.ServiceInfo{
		Id:     s.id,
		State:  s.state,
		Events: &machineapi.ServiceEvents{Events: slices.Clone(s.history)},
		Health: &machineapi.ServiceHealth{Unknown: s.unchecked || s.health == "", Healthy: s.healthy, LastMessage: s.health},
	}
	if !s.healthAt.IsZero() {
		info.Health.LastChange = timestamppb.New(s.healthAt)
	}
	return info
}

// serviceInfos returns the services, sorted by ID.
func (s *session) serviceInfos() []*machineapi.ServiceInfo {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	var list []*machineapi.ServiceInfo
	for _, svc := range s.services {
		list = append(list, svc.info())
	}
	slices.SortFunc(list, func(a, b *machineapi.ServiceInfo) int { return strings.Compare(a.Id, b.Id) })
	return list
}

// serviceLocked returns a service, registering it if necessary. s.m.mu must be held.
func (s *session) serviceLocked(id string) *service {
	for _, svc := range s.services {
		if svc.id == id {
			return svc
		}
	}
	svc := &service{id: id, unchecked: slices.Contains(uncheckedServices, id)}
	s.services = append(s.services, svc)
	return svc
}

func (s *session) hasService(id string) bool {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return slices.ContainsFunc(s.services, func(svc *service) bool { return svc.id == id })
}

// setService changes a service's state and publishes the log line, event and resource.
func (s *session) setService(id, state, msg string) {
	now := s.m.now()
	s.m.mu.Lock()
	svc := s.serviceLocked(id)
	if svc.state == state || (s.stopping && state != stateFinished) {
		s.m.mu.Unlock()
		return
	}
	svc.state = state
	if state != stateRunning {
		svc.healthy = false
		svc.health = ""
		svc.healthAt = time.Time{}
	}
	svc.history = append(svc.history, &machineapi.ServiceEvent{Msg: msg, State: state, Ts: timestamppb.New(now)})
	if len(svc.history) > 10 {
		svc.history = svc.history[1:]
	}
	health := svc.info().Health
	s.m.mu.Unlock()
	s.logf("machined", "service[%s](%s): %s", id, state, msg)
	if line, ok := startupLogs[id]; ok && state == stateRunning {
		s.logf(id, "%s", line)
	}
	action := machineapi.ServiceStateEvent_Action(machineapi.ServiceStateEvent_Action_value[strings.ToUpper(state)])
	s.emit("", &machineapi.ServiceStateEvent{Service: id, Action: action, Message: msg, Health: health})
	s.putService(id)
	s.m.changed()
}

// setHealth records a health check result if it differs from the previous one.
func (s *session) setHealth(id string, healthy bool, msg string) {
	now := s.m.now()
	s.m.mu.Lock()
	svc := s.serviceLocked(id)
	if svc.unchecked || svc.state != stateRunning || (svc.health == msg && svc.healthy == healthy) {
		s.m.mu.Unlock()
		return
	}
	svc.healthy = healthy
	svc.health = msg
	svc.healthAt = now
	s.m.mu.Unlock()
	s.logf("machined", "service[%s](%s): %s", id, stateRunning, msg)
	s.putService(id)
	s.m.changed()
}

// putService publishes a service's resource, which exists only while the service is running.
func (s *session) putService(id string) {
	s.m.mu.Lock()
	svc := *s.serviceLocked(id)
	s.m.mu.Unlock()
	r := v1alpha1.NewService(id)
	if !svc.running() {
		s.drop(r.Metadata())
		return
	}
	r.TypedSpec().Running = true
	r.TypedSpec().Healthy = svc.healthy
	r.TypedSpec().Unknown = svc.unchecked || svc.health == ""
	s.put(r)
}

// startService starts a service after Timing.Service. It returns false if the session ends first.
func (s *session) startService(id string) bool {
	s.setService(id, statePreparing, "Running pre state")
	if !sleep(s.ctx, s.m.sim.timing.Service) {
		return false
	}
	s.runService(id)
	return true
}

func (s *session) runService(id string) {
	s.setService(id, stateRunning, "Started task "+id)
	s.setHealth(id, true, "Health check successful")
}

// stopServices stops all services except machined and apid, which deliver the final events. It
// increments QuorumLosses if etcd loses its quorum as a result.
func (s *session) stopServices() {
	losesQuorum := s.cluster != nil && s.cluster.quorumDependsOn(s.m.etcdMemberID())
	s.m.mu.Lock()
	if losesQuorum {
		s.m.rec.QuorumLosses++
	}
	var ids []string
	for _, svc := range s.services {
		if svc.id != "machined" && svc.id != "apid" && svc.state != stateFinished {
			ids = append(ids, svc.id)
		}
	}
	s.stopping = true
	s.etcd = 0
	s.kubeletImage = ""
	s.apiserverImage = ""
	s.trustd = false
	s.m.mu.Unlock()
	slices.Reverse(ids)
	for _, id := range ids {
		s.setService(id, stateFinished, "Service finished successfully")
	}
}
