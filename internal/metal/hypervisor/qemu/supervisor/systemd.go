package supervisor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"
)

// Systemd starts services as transient units, so stopping the caller's unit does not affect them. A
// unit is removed when its process exits.
type Systemd struct {
	// Connect defaults to dbus.NewWithContext.
	Connect func(context.Context) (*dbus.Conn, error)
}

// Slice is the systemd slice that contains all services.
const Slice = "freehold.slice"

var errStart = errors.New("systemd did not start the unit")

func (s Systemd) connect(ctx context.Context) (*dbus.Conn, error) {
	if s.Connect == nil {
		return dbus.NewWithContext(ctx)
	}
	return s.Connect(ctx)
}

// Start starts the service and returns its PID.
func (s Systemd) Start(ctx context.Context, service Service) (int, error) {
	conn, err := s.connect(ctx)
	if err != nil {
		return 0, fmt.Errorf("connect to systemd: %w", err)
	}
	defer conn.Close()
	caller, err := conn.GetUnitNameByPID(ctx, uint32(os.Getpid()))
	if err != nil {
		return 0, fmt.Errorf("find the unit of this process: %w", err)
	}
	unit := service.Name + ".service"
	result := make(chan string, 1)
	if _, err := conn.StartTransientUnitContext(ctx, unit, "fail", properties(service, caller), result); err != nil {
		return 0, fmt.Errorf("start unit %s: %w", unit, err)
	}
	select {
	case r := <-result:
		if r != "done" {
			return 0, fmt.Errorf("%w: %s: %s", errStart, unit, r)
		}
	case <-ctx.Done():
		return 0, fmt.Errorf("start unit %s: %w", unit, ctx.Err())
	}
	mainPID, err := conn.GetUnitTypePropertyContext(ctx, unit, "Service", "MainPID")
	if err != nil {
		return 0, fmt.Errorf("unit %s: %w", unit, err)
	}
	pid, ok := mainPID.Value.Value().(uint32)
	if !ok || pid == 0 {
		return 0, fmt.Errorf("%w: %s: process exited immediately", errStart, unit)
	}
	return int(pid), nil
}

// LimitMemory replaces the memory limit of the service whose process is pid.
func (s Systemd) LimitMemory(ctx context.Context, pid int, bytes int64) error {
	conn, err := s.connect(ctx)
	if err != nil {
		return fmt.Errorf("connect to systemd: %w", err)
	}
	defer conn.Close()
	unit, err := conn.GetUnitNameByPID(ctx, uint32(pid))
	if err != nil {
		return fmt.Errorf("find the unit of process %d: %w", pid, err)
	}
	const untilReboot = true
	limit := dbus.Property{Name: "MemoryMax", Value: godbus.MakeVariant(uint64(bytes))}
	if err := conn.SetUnitPropertiesContext(ctx, unit, untilReboot, limit); err != nil {
		return fmt.Errorf("change unit %s: %w", unit, err)
	}
	return nil
}

func execProperty(name string, command []string) dbus.Property {
	// systemd expands variables in the arguments, but not in the path of the binary.
	command = slices.Clone(command)
	for i := 1; i < len(command); i++ {
		command[i] = strings.ReplaceAll(command[i], "$", "$$")
	}
	return dbus.Property{Name: name, Value: dbus.PropExecStart(command, false).Value}
}

func properties(service Service, caller string) []dbus.Property {
	set := func(name string, value any) dbus.Property {
		return dbus.Property{Name: name, Value: godbus.MakeVariant(value)}
	}
	return []dbus.Property{
		dbus.PropDescription(service.Description),
		// With Type=exec, MainPID is set by the time the job completes.
		dbus.PropType("exec"),
		execProperty("ExecStart", service.Command),
		execProperty("ExecStop", service.Stop),
		set("TimeoutStopUSec", uint64(service.StopTimeout.Microseconds())),
		// systemd stops units in the reverse of their start order. The service therefore stops after the
		// caller, but before the network, remote file systems and this machine's Ceph daemons do.
		dbus.PropBefore(caller),
		dbus.PropAfter("network.target", "remote-fs.target", "ceph.target"),
		dbus.PropSlice(Slice),
		set("Environment", environment),
		set("StandardInput", "null"),
		set("StandardOutputFileToAppend", service.Log),
		set("StandardErrorFileToAppend", service.Log),
		// Do not kill other processes that join the cgroup.
		set("KillMode", "process"),
		set("Restart", "no"),
		// Otherwise needrestart would restart the service after each upgrade of a library. A shutdown still stops it.
		set("RefuseManualStop", true),
		set("CollectMode", "inactive-or-failed"),
		set("CPUQuotaPerSecUSec", uint64(service.Limits.CPUMillicores)*1000),
		set("CPUWeight", uint64(service.Limits.CPUWeight)),
		set("MemoryMax", uint64(service.Limits.MemoryBytes)),
		set("LimitCORE", uint64(0)),
	}
}
