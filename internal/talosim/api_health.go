package talosim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	clusterapi "github.com/siderolabs/talos/pkg/machinery/api/cluster"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// healthCheck is one step of "talosctl health".
type healthCheck struct {
	name  string
	check func(*cluster, []view) error
}

var healthChecks = []healthCheck{
	{"etcd to be healthy", func(c *cluster, views []view) error {
		if !c.hasQuorum(views) {
			return errors.New("etcd has no quorum")
		}
		return nil
	}},
	{"etcd members to be consistent across nodes", func(c *cluster, views []view) error {
		return checkAll(views, func(v view) error {
			if _, ok := c.member(v.etcd); v.role.IsControlPlane() && !ok {
				return errors.New("is not a member of etcd")
			}
			return nil
		})
	}},
	{"apid to be ready", func(_ *cluster, views []view) error {
		return checkAll(views, func(v view) error { return v.session.serviceHealthy("apid") })
	}},
	{"kubelet to be healthy", func(_ *cluster, views []view) error {
		return checkAll(views, func(v view) error { return v.session.serviceHealthy("kubelet") })
	}},
	{"all nodes to finish boot sequence", func(_ *cluster, views []view) error {
		return checkAll(views, func(v view) error {
			if stage := v.session.currentStage(); stage != runtime.MachineStageRunning {
				return fmt.Errorf("is %s", stage)
			}
			return nil
		})
	}},
	{"all k8s nodes to report ready", func(c *cluster, views []view) error {
		return checkAll(views, func(v view) error {
			o, ok := c.kube.Get(kubeapi.Nodes, "", v.hostname)
			if !ok {
				return errors.New("has no Node")
			}
			if !isReady(o) {
				return errors.New("has a Node that is not ready")
			}
			return nil
		})
	}},
}

// checkAll returns an error that lists the machines that are unreachable or fail check.
func checkAll(views []view, check func(view) error) error {
	var failed []string
	for _, v := range views {
		err := errors.New("is unreachable")
		if v.online {
			err = check(v)
		}
		if err != nil {
			failed = append(failed, fmt.Sprintf("%s %s", v.addr, err))
		}
	}
	if len(failed) > 0 {
		return errors.New(strings.Join(failed, ", "))
	}
	return nil
}

func (s *session) serviceHealthy(id string) error {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	i := slices.IndexFunc(s.services, func(svc *service) bool { return svc.id == id })
	if i < 0 || !s.services[i].running() || !s.services[i].healthy {
		return fmt.Errorf("%s is not healthy", id)
	}
	return nil
}

// HealthCheck implements the cluster API. It waits for each check in order and streams progress.
func (*clusterService) HealthCheck(in *clusterapi.HealthCheckRequest, out grpc.ServerStreamingServer[clusterapi.HealthCheckProgress]) error {
	s := sessionFrom(out.Context())
	wait := in.GetWaitTimeout().AsDuration()
	if wait <= 0 {
		wait = 20 * time.Minute
	}
	ctx, cancel := context.WithTimeout(out.Context(), wait)
	defer cancel()
	wanted := append(slices.Clone(in.GetClusterInfo().GetControlPlaneNodes()), in.GetClusterInfo().GetWorkerNodes()...)
	for _, c := range healthChecks {
		report := func(msg string) error {
			return out.Send(&clusterapi.HealthCheckProgress{Message: fmt.Sprintf("waiting for %s: %s", c.name, msg)})
		}
		if err := s.waitHealthy(ctx, c, wanted, report); err != nil {
			return err
		}
	}
	return nil
}

// waitHealthy waits until c passes on the given nodes, or on all machines if nodes is empty.
func (s *session) waitHealthy(ctx context.Context, c healthCheck, nodes []string, report func(string) error) error {
	last := "..."
	if err := report(last); err != nil {
		return err
	}
	for range s.cluster.notify.changes(ctx) {
		err := c.run(s.cluster, nodes)
		if err == nil {
			return report("OK")
		}
		if err.Error() != last {
			last = err.Error()
			if err := report(last); err != nil {
				return err
			}
		}
	}
	return status.Errorf(codes.DeadlineExceeded, "healthcheck error: waiting for %s: %s", c.name, last)
}

func (h healthCheck) run(c *cluster, nodes []string) error {
	views := c.views()
	if len(nodes) > 0 {
		views = slices.DeleteFunc(views, func(v view) bool { return !slices.Contains(nodes, v.addr.String()) })
	}
	if len(views) < len(nodes) {
		return fmt.Errorf("found %d of %d nodes", len(views), len(nodes))
	}
	return h.check(c, views)
}
