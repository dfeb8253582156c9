package talosim

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
)

// bootConfigured attaches a configured machine to its cluster and starts its services.
func (s *session) bootConfigured(cfg config.Provider) {
	c := s.m.sim.cluster(clusterID(cfg))
	s.m.mu.Lock()
	s.cfg = cfg
	s.cluster = c
	if d := s.m.rec.Disk; d != nil { // BlankDisk may have just ended this boot.
		s.nodeID = d.NodeID
	}
	s.hostname = hostnameOf(cfg, s.m.rec.Hostname, s.nodeID)
	s.m.mu.Unlock()
	s.putHardware()
	s.putMeta()
	s.putConfig()
	s.setStage(runtime.MachineStageBooting)
	s.wg.Go(s.startServices)
	s.wg.Go(s.syncResources)
	if s.m.sim.networked {
		s.wg.Go(s.exchangeState)
	}
}

// startServices starts the services in the same order as Talos, and enters the running stage once
// they are up.
func (s *session) startServices() {
	controlPlane := s.machineType().IsControlPlane()
	for _, id := range baseServices {
		s.runService(id)
	}
	if controlPlane {
		if !s.startService("trustd") {
			return
		}
		s.m.mu.Lock()
		s.trustd = true
		s.m.mu.Unlock()
		s.m.changed()
	}
	s.wg.Go(s.apidService)
	if !s.startService("cri") {
		return
	}
	if controlPlane {
		s.wg.Go(s.etcdService)
	}
	s.wg.Go(s.kubeletService)
	for range s.cluster.notify.changes(s.ctx) {
		if s.booted() {
			s.setStage(runtime.MachineStageRunning)
			s.logf("machined", "boot sequence: done")
			return
		}
	}
}

func (s *session) booted() bool {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	if s.stage != runtime.MachineStageBooting || !s.apid || s.kubeletImage == "" {
		return false
	}
	if !s.cfg.Machine().Type().IsControlPlane() {
		return true
	}
	return s.etcd != 0 && s.serviceLocked("etcd").healthy
}

func (s *session) machineType() machine.Type {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return s.cfg.Machine().Type()
}

// apidService opens the machine API once it has a certificate. A control plane issues its own; a
// worker waits for trustd on a control plane.
func (s *session) apidService() {
	s.setService("apid", stateWaiting, "Waiting for API certificates")
	for range s.cluster.notify.changes(s.ctx) {
		tlsConfig, err := s.apidTLS()
		if err == nil {
			if err = s.openAPI(tlsConfig); err != nil {
				s.m.log.Error("failed to start simulated Talos API", "error", err)
				return
			}
			s.m.mu.Lock()
			s.apid = true
			s.m.mu.Unlock()
			s.runService("apid")
			return
		}
		if !errors.Is(err, errNoTrustd) {
			s.m.log.Error("failed to issue certificate for simulated Talos API", "error", err)
		}
	}
}

// syncResources republishes the cluster resources and machine status when the cluster changes.
func (s *session) syncResources() {
	for {
		changed := s.cluster.notify.wait()
		s.putCluster()
		s.publishStatus()
		if !await(s.ctx, changed) || !sleep(s.ctx, s.m.sim.timing.debounce()) {
			return
		}
	}
}

// unmetConditions returns the reasons why the machine is not ready.
func (s *session) unmetConditions() []runtime.UnmetCondition {
	_, wrongClock := s.m.fault(WrongClock)
	node, nodeKnown := s.node()
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	if s.stage != runtime.MachineStageBooting && s.stage != runtime.MachineStageRunning {
		return nil
	}
	var unmet []runtime.UnmetCondition
	if wrongClock {
		unmet = append(unmet, runtime.UnmetCondition{Name: "time", Reason: "time is not synced"})
	}
	if s.cfg == nil {
		return append(unmet, runtime.UnmetCondition{Name: "services", Reason: "apid not running, machined not running, kubelet not running"})
	}
	required := []string{"apid", "machined", "kubelet"}
	controlPlane := s.cfg.Machine().Type().IsControlPlane()
	if controlPlane {
		required = append(required, "etcd", "trustd")
	}
	var problems []string
	for _, svc := range s.services {
		if svc.running() && !svc.unchecked && svc.health != "" && !svc.healthy {
			problems = append(problems, svc.id+" not healthy")
		}
	}
	for _, id := range required {
		if !slices.ContainsFunc(s.services, func(svc *service) bool { return svc.id == id && svc.running() }) {
			problems = append(problems, id+" not running")
		}
	}
	if len(problems) > 0 {
		unmet = append(unmet, runtime.UnmetCondition{Name: "services", Reason: strings.Join(problems, ", ")})
	}
	if controlPlane && s.etcd != 0 && s.apiserverImage == "" {
		unmet = append(unmet, runtime.UnmetCondition{Name: "staticPods", Reason: fmt.Sprintf("kube-system/kube-apiserver-%s not ready", s.hostname)})
	}
	if _, cutOff := s.m.faults[LoseKubernetesAPI]; !cutOff {
		s.nodeSeen = nodeKnown
		s.nodeReady = nodeKnown && isReady(node)
	}
	switch {
	case !s.nodeSeen:
		unmet = append(unmet, runtime.UnmetCondition{Name: "nodeReady", Reason: fmt.Sprintf("node %q status is not available yet", s.hostname)})
	case !s.nodeReady:
		unmet = append(unmet, runtime.UnmetCondition{Name: "nodeReady", Reason: fmt.Sprintf("node %q is not ready", s.hostname)})
	}
	return unmet
}

func (s *session) nodename() string {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return s.hostname
}
