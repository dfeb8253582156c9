package talosim

import (
	"context"
	"errors"
	"net/http"
	"reflect"

	"github.com/siderolabs/talos/pkg/machinery/config"
)

// kubeletService runs the kubelet and restarts it when its configuration changes.
func (s *session) kubeletService() {
	image := func(cfg config.Provider) string { return cfg.Machine().Kubelet().Image() }
	for {
		s.setService("kubelet", statePreparing, "Running pre state")
		started, ok := s.awaitPullableConfig(image)
		if !ok || !s.startService("kubelet") {
			return
		}
		s.m.mu.Lock()
		_, s.kubeletHangs = s.m.faults[HangKubelet]
		s.m.mu.Unlock()
		s.setRunningImage(&s.kubeletImage, image(started))
		changed := func(cfg config.Provider) bool {
			return !reflect.DeepEqual(cfg.Machine().Kubelet(), started.Machine().Kubelet())
		}
		if !s.awaitConfig(changed) {
			return
		}
		s.setRunningImage(&s.kubeletImage, "")
		s.setService("kubelet", stateFinished, "Service finished successfully")
	}
}

// setRunningImage sets s.kubeletImage or s.apiserverImage. During a shutdown they stay empty.
func (s *session) setRunningImage(field *string, image string) {
	s.m.mu.Lock()
	if !s.stopping {
		*field = image
	}
	s.m.mu.Unlock()
	s.m.changed()
}

// startAPIServer starts the Kubernetes API server, at most once per boot.
func (s *session) startAPIServer() { s.kubeUp.Do(func() { s.wg.Go(s.apiServerPod) }) }

// apiServerPod runs the API server and restarts it when its configured image changes. The port is
// closed during the restart.
func (s *session) apiServerPod() {
	image := func(cfg config.Provider) string { return cfg.Cluster().APIServer().Image() }
	for {
		started, ok := s.awaitPullableConfig(image)
		if !ok || !sleep(s.ctx, s.m.sim.timing.APIServer) {
			return
		}
		wanted := image(started)
		if _, hangs := s.m.fault(HangAPIServer); hangs {
			s.setRunningImage(&s.apiserverImage, wanted)
			for range s.cluster.notify.changes(s.ctx) {
				if _, hangs := s.m.fault(HangAPIServer); !hangs {
					break
				}
			}
			continue
		}
		stop, err := s.serveKube(wanted)
		if err != nil {
			s.m.log.Error("failed to start simulated Kubernetes API", "error", err)
			return
		}
		s.setRunningImage(&s.apiserverImage, wanted)
		s.createManifests()
		s.logf("kubelet", "static pod kube-apiserver-%s is running", s.nodename())
		restart := s.awaitConfig(func(cfg config.Provider) bool { return image(cfg) != wanted })
		s.setRunningImage(&s.apiserverImage, "")
		stop()
		if !restart {
			return
		}
	}
}

// serveKube serves the Kubernetes API in the background until stop is called.
func (s *session) serveKube(image string) (stop func(), err error) {
	listener, err := s.m.kubePort.listen()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(s.ctx)
	server := s.kubeServer(ctx, image)
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := server.ServeTLS(listener, "", ""); err != nil && !errors.Is(err, http.ErrServerClosed) {
			s.m.log.Error("simulated Kubernetes API failed", "error", err)
		}
	}()
	return func() {
		cancel()
		server.Close()
		listener.Close()
		<-done
	}, nil
}

// awaitPullableConfig returns the configuration once its image can be pulled, or false if the session ends.
func (s *session) awaitPullableConfig(image func(config.Provider) string) (config.Provider, bool) {
	logged := ""
	for range s.cluster.notify.changes(s.ctx) {
		cfg, _ := s.config()
		wanted := image(cfg)
		err := s.m.pullImage(wanted)
		if err == nil {
			return cfg, true
		}
		if logged != wanted {
			logged = wanted
			s.logf("kubelet", "%s", err)
		}
	}
	return nil, false
}

// awaitConfig waits until the configuration matches. It returns false if the machine shuts down first.
func (s *session) awaitConfig(matches func(config.Provider) bool) bool {
	for range s.cluster.notify.changes(s.ctx) {
		if s.isStopping() {
			return false
		}
		if cfg, _ := s.config(); matches(cfg) {
			return true
		}
	}
	return false
}
