package api

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"
	"uuid"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// MachineDialer connects to the Talos API of configured machines.
type MachineDialer interface {
	// Client returns a client that the caller must close, or [store.ErrNotFound] if the machine's
	// tenant has no secrets yet.
	Client(ctx context.Context, m *cloud.Machine) (*machineapi.Client, error)
}

const listServicesTimeout = 10 * time.Second

type logInput struct {
	TenantMachinePath
	Service string `query:"service" default:"machined" maxLength:"63" doc:"The Talos service, such as machined, kubelet, etcd or apid."`
	Tail    int    `query:"tail" default:"100" minimum:"-1" maximum:"100000" doc:"The number of recent lines to return, or -1 for all."`
	Follow  bool   `query:"follow" doc:"Keep streaming new lines."`
}

func (s *service) registerMachineActions(a *rest.API) {
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: tenantMachinePath + "/restart", ID: "restart-machine", Access: rest.Edit,
		Summary: "Restart a machine", Tags: []string{"Machines"}, Status: http.StatusAccepted,
		Description: "spec.restart reports the progress. Control-plane machines restart one at a time. " +
			"Repeating the request before the machine has rebooted has no further effect.",
	}, s.restartMachine)
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: tenantMachinePath + "/cancel-restart", ID: "cancel-machine-restart", Access: rest.Edit,
		Summary: "Cancel the restart of a machine", Tags: []string{"Machines"}, Status: http.StatusOK,
		Description: "Withdraws a restart that is waiting or draining the machine. Returns 409 if there is none, or the reboot has begun.",
	}, s.cancelRestart)
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: tenantMachinePath + "/logs", ID: "get-machine-log", Access: rest.View,
		Summary: "Get the log of a machine's service", Tags: []string{"Machines"}, Produces: "text/plain",
		Description: "Reads the machine's log buffer, which covers the current boot. With follow, the stream ends when the machine shuts down.",
	}, s.machineLog)
}

func (s *service) restartMachine(ctx context.Context, in *TenantMachinePath) (*resource.Response[cloudv1.Machine], error) {
	var m *cloud.Machine
	err := s.Store.Update(ctx, func(tx store.Tx) (err error) {
		if m, err = s.machines.Get(tx, in.ref()); err != nil {
			return err
		}
		if err := cloud.CheckRestart(m); err != nil {
			return ConflictIfRefused(err)
		}
		if m.Spec.Restart.EndsBoot(m.Status.BootID) {
			return nil
		}
		m.Spec.Restart = cloud.NewRestart(m, uuid.New().String(), time.Now())
		if err := cloud.Machines.Update(tx, m); err != nil {
			return err
		}
		if err := cloud.InvalidateReady(audit.Unrecorded(tx), in.Name); err != nil {
			return err
		}
		m, err = cloud.Machines.Get(tx, m.Name)
		return err
	})
	if err != nil {
		return nil, err
	}
	return &resource.Response[cloudv1.Machine]{Body: s.machines.Render(m)}, nil
}

func (s *service) cancelRestart(ctx context.Context, in *TenantMachinePath) (*resource.Response[cloudv1.Machine], error) {
	var m *cloud.Machine
	err := s.Store.Update(ctx, func(tx store.Tx) (err error) {
		if m, err = s.machines.Get(tx, in.ref()); err != nil {
			return err
		}
		switch {
		case !m.Spec.Restart.Pending():
			return rest.Conflict("machine %s has no pending restart", cloud.DisplayName(m))
		case m.Spec.Restart.InProgress():
			return rest.Conflict("machine %s has already been told to reboot", cloud.DisplayName(m))
		}
		m.Spec.Restart = nil
		return cloud.Machines.Update(tx, m)
	})
	if err != nil {
		return nil, err
	}
	return &resource.Response[cloudv1.Machine]{Body: s.machines.Render(m)}, nil
}

func (s *service) machineLog(ctx context.Context, in *logInput) (*rest.Stream, error) {
	var m *cloud.Machine
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		m, err = s.machines.Get(r, in.ref())
		return err
	})
	if err != nil {
		return nil, err
	}
	if m.Status.Maintenance {
		return nil, rest.Conflict("machine %s is in maintenance mode; logs are available once it is configured", cloud.DisplayName(m))
	}
	c, err := s.Machines.Client(ctx, m)
	if err != nil {
		return nil, secretsError(in.Name, err)
	}
	log, err := openLog(ctx, c, m, in)
	if err != nil {
		c.Close()
		if e, ok := errors.AsType[*machineapi.Error](err); ok {
			return nil, rest.Unavailable("read logs of machine %s at %s: %s", cloud.DisplayName(m), m.Spec.ManagementAddress, e.Message)
		}
		return nil, err
	}
	return rest.TextStream(log.Next, func() {
		log.Close()
		c.Close()
	}), nil
}

func openLog(ctx context.Context, c *machineapi.Client, m *cloud.Machine, in *logInput) (*machineapi.Log, error) {
	listCtx, cancel := context.WithTimeout(ctx, listServicesTimeout)
	defer cancel()
	names, err := c.LogNames(listCtx)
	if err != nil {
		return nil, err
	}
	if !slices.Contains(names, in.Service) {
		return nil, rest.NotFound("machine %s has no log for service %q; available: %s", cloud.DisplayName(m), in.Service, strings.Join(names, ", "))
	}
	return c.Log(ctx, in.Service, in.Tail, in.Follow)
}
